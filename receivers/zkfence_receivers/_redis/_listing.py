"""Lists the marks with SCAN, on one master after another. Performs no I/O.

SCAN returns every key that exists from its first call to its last, but only within one server process. A cursor means
nothing to a restarted server or a promoted replica, and a cluster can move a key to a master that was already scanned.
The listing therefore notes each master's identity first, and fails if one changes before the end.
"""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from redis.crc import REDIS_CLUSTER_HASH_SLOTS
from redis.exceptions import NoPermissionError, RedisError, ResponseError

from .._listing import PAGE_SIZE, Listed
from ..words import Mark, MarkCorrupt, StoreFailed, encode_component
from ..words._errors import ReadOnlyServer
from ._errors import FIND_MASTER, explain
from ._info import mode, read_info
from ._keys import mark_pattern
from ._protocol import Query
from ._server import ServerState
from ._wire import Steps, pack, read_mark

_MARK_KEY: Final = re.compile(rb"[^{]*\{([^}]+)\}:mark")
_INTERRUPTED: Final = (
    "the listing may be incomplete, because a server was restarted or replaced, or the cluster is moving slots. "
    "Repeat it when that has finished"
)


class _Identity(NamedTuple):
    run_id: str | None
    config_epoch: bytes = b""  # of a cluster node; it increases when the node gains a slot
    slots: tuple[bytes, ...] = ()


def listing_queries[M](
    masters: Sequence[M], key_prefix: str, prefix: str, *, is_cluster: bool
) -> Iterator[tuple[M, Query[list[Listed]]]]:
    """Yield the queries of a listing. Execute each one on its master before taking the next."""
    scans = [_Scan(mark_pattern(key_prefix, encode_component(prefix)), is_cluster=is_cluster) for _ in masters]
    pairs = list(zip(masters, scans, strict=True))
    yield from pairs  # the first execution only notes the identity
    if is_cluster and sum(scan.slot_count for scan in scans) != REDIS_CLUSTER_HASH_SLOTS:
        raise StoreFailed("", _INTERRUPTED)
    for master, scan in pairs:
        while not scan.is_finished:
            yield master, scan
    yield from pairs  # the last execution only compares it


class _Scan(Query[list[Listed]]):
    """The listing of one master. Its state changes only after the last command, so an attempt can be repeated."""

    def __init__(self, pattern: bytes, *, is_cluster: bool) -> None:
        super().__init__("", b"")
        self._pattern = pattern
        self._is_cluster = is_cluster
        self._identity: _Identity | None = None
        self._cursor = b"0"
        self.is_finished = False

    @property
    def slot_count(self) -> int:
        assert self._identity is not None
        ranges = [each.split(b"-") for each in self._identity.slots]
        return sum(int(each[-1]) - int(each[0]) + 1 for each in ranges)

    def steps(self, server: ServerState, *, new_connection: bool) -> Steps[list[Listed]]:
        if self._identity is None:
            self._identity = yield from self._identify()
            return []
        if self.is_finished:
            yield from self._check_identity()
            return []
        cursor, keys = yield from self._command(
            b"SCAN", self._cursor, b"MATCH", self._pattern, b"COUNT", b"%d" % PAGE_SIZE
        )
        found = [match for key in keys if (match := _MARK_KEY.fullmatch(key))]
        reads = b"".join(pack(b"GET", match[0]) for match in found)
        marks = (yield from self._round_trip(reads, len(found))) if found else []
        yield from self._check_identity()
        self._cursor = cursor
        self.is_finished = cursor == b"0"
        return [_listed(match[1], mark) for match, mark in zip(found, marks, strict=True) if mark is not None]

    def _check_identity(self) -> Steps[None]:
        if (yield from self._identify()) != self._identity:
            raise StoreFailed("", _INTERRUPTED)

    def _identify(self) -> Steps[_Identity]:
        info = yield from read_info()
        if info.get("role") == "slave":
            raise ReadOnlyServer("", f"the server is a replica; {FIND_MASTER}")
        if not self._is_cluster:
            if mode(info) == "cluster":
                raise StoreFailed(
                    "",
                    "the server is a cluster node, and has only some of the marks. Use a redis.cluster.RedisCluster, "
                    "or ?cluster=true in a store URL",
                )
            return _Identity(info.get("run_id"))
        nodes = yield from self._command(b"CLUSTER", b"NODES")
        [own] = [fields for fields in map(bytes.split, nodes.splitlines()) if b"myself" in fields[2]]
        config_epoch, _link_state, *slots = own[6:]
        if any(each.startswith(b"[") for each in slots):  # a slot that is being moved
            raise StoreFailed("", _INTERRUPTED)
        return _Identity(info.get("run_id"), config_epoch, tuple(slots))

    def _command(self, *words: bytes) -> Steps[Any]:
        [response] = yield from self._round_trip(pack(*words))
        if isinstance(response, NoPermissionError):
            needed = "+scan +cluster|nodes" if self._is_cluster else "+scan"
            raise StoreFailed("", f"to list resources, the Redis user needs {needed} ({response})")
        if isinstance(response, Exception):
            raise response
        return response


def _listed(component: bytes, response: object) -> Listed:
    resource = unquote(component)
    return Listed(resource, partial(_read_mark, resource, response))


def _read_mark(resource: str, response: object) -> Mark:
    if isinstance(response, ResponseError) and "WRONGTYPE" in str(response):
        raise MarkCorrupt(resource, "its key does not hold a string")
    if isinstance(response, RedisError):
        raise StoreFailed(resource, f"{resource!r}: the mark could not be read: {explain(response)}")
    assert isinstance(response, bytes)
    return read_mark(resource, response)
