"""Nodes that a restored ZooKeeper has brought back.

A copy of its data has the sessions of that time, too. A worker's session that goes on there owns again what the worker
had left long ago: nobody would ever remove that, and it would keep everybody out.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakSet

from kazoo.exceptions import KazooException, UnimplementedError
from kazoo.protocol.serialization import int_struct, read_string, write_string

from .._client._internals import submit
from .._core._layout import parse_node_name
from .._core._operations import Get, NoNode, SessionLost, Sync, read, read_many, unwrap
from .._core._release import delete_surely, guid_of
from .._errors import NotConnected
from ._driver import Driver
from ._session import Session

_without_answer: Final[WeakSet[Session]] = WeakSet()


def remove_revived(session: Session) -> None:
    """Remove the contenders of the session that nobody in this process knows of. May block for a while."""
    if session in _without_answer:
        return
    try:
        with Driver(session, None) as driver:
            driver.run(read(Sync("/")))  # a server that lags still has what was left just now
            paths = [path for path in _ephemerals_of(session) if parse_node_name(path.rpartition("/")[2])]
            unknown = [path for path in paths if not session.holders.has(path)]
            nodes = driver.run(read_many([Get(path) for path in unknown]))
            # Behind the look at the nodes, for a contender is known before its node is created; and in this order, for
            # it is known as held before it is settled.
            known = set(session.unsettled.values())
            known |= session.holders.contenders()
            for path, node in zip(unknown, nodes, strict=True):
                if not isinstance(node, NoNode):
                    guid = guid_of(unwrap(node).data)
                    if guid and (path.rsplit("/", 2)[0], guid) not in known:
                        driver.run(delete_surely(path, node.stat.czxid))
    except (SessionLost, NotConnected):
        return  # they go with the session


def _ephemerals_of(session: Session) -> list[str]:
    client, answer = session.client, session.client.handler.async_result()
    submit(client, _GetEphemerals(f"{client.chroot}/"), answer)
    try:
        paths: list[str] = answer.get(timeout=session.session_timeout)
    except UnimplementedError:  # ZooKeeper 3.5, which also hangs up: it would do so for ever
        _without_answer.add(session)
        return []
    except (KazooException, client.handler.timeout_exception):  # the next connection looks again
        return []
    return [client.unchroot(path) for path in paths]


class _GetEphemerals:
    """ZooKeeper's request for the paths of all nodes that the session owns; kazoo does not have it."""

    type: Final = 103

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix

    def serialize(self) -> bytes:
        return write_string(self._prefix)

    def deserialize(self, data: bytes, offset: int) -> list[str]:
        (number,) = int_struct.unpack_from(data, offset)
        offset += int_struct.size
        paths = []
        for _ in range(number):
            path, offset = read_string(data, offset)
            paths.append(path)
        return paths
