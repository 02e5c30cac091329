"""Make a ZooKeeper follower lag behind its leader while it keeps serving clients.

A real follower lags for milliseconds, during which it can revalidate the session of a reconnecting client. A proxy
extends this window by buffering the leader's commits.
"""

import contextlib
import re
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from zkfence.testing import LocalEnsemble, LocalNode

_LOOPBACK: Final = "127.0.0.1"
# QuorumPacket types, from `Leader` in ZooKeeper's sources. A SNAP packet is followed by the unframed data tree.
_PROPOSAL: Final = 2
_PING: Final = 5
_REVALIDATE: Final = 6
_SNAP: Final = 15
_SNAP_END: Final = b"BenWasHere"


@contextmanager
def lagging_follower(ensemble: LocalEnsemble) -> Iterator[tuple[LocalNode, Lag]]:
    """Yield a follower and its lag control. Restarts the follower on entry and exit. The leader must not change."""
    leader = ensemble.leader()
    follower = next(node for node in ensemble.nodes if node is not leader)
    with Lag(quorum_port(leader)) as lag, detour(follower, leader, lag.port):
        yield follower, lag


def quorum_port(leader: LocalNode) -> int:
    """Return the port on which the leader accepts followers."""
    return int(_peer(leader, leader)[1])


def election_port(node: LocalNode) -> int:
    """Return the node's leader election port."""
    return int(_peer(node, node)[2])


@contextmanager
def detour(follower: LocalNode, leader: LocalNode, port: int) -> Iterator[None]:
    """Route a follower's connection to its leader through ``port``. Restarts the follower on entry and exit."""
    configuration = follower.folder / "zoo.cfg"
    original = configuration.read_text()
    line, _, election_port = _peer(follower, leader)
    configuration.write_text(original.replace(line, f"{line.partition('=')[0]}={_LOOPBACK}:{port}:{election_port}"))
    follower.restart()
    follower.wait_until_serving()
    yield
    configuration.write_text(original)
    follower.restart()
    follower.wait_until_serving()


def _peer(node: LocalNode, other: LocalNode) -> tuple[str, str, str]:
    """Return the line for ``other`` in the node's zoo.cfg, with its quorum port and election port."""
    pattern = rf"^server\.{other.name.removeprefix('node-')}=.+:(\d+):(\d+)$"
    found = re.search(pattern, (node.folder / "zoo.cfg").read_text(), re.MULTILINE)
    assert found is not None
    return found[0], found[1], found[2]


class Lag:
    """A proxy between a follower and its leader's quorum port that can delay commits."""

    def __init__(self, leader_port: int) -> None:
        self._leader_port = leader_port
        self._sending = threading.Lock()
        self._held: list[bytes] | None = None  # buffered packets, or None if not lagging
        self._follower: socket.socket | None = None
        self._leader: socket.socket | None = None
        self._listener = socket.create_server((_LOOPBACK, 0))
        self._serving = threading.Thread(target=self._serve, daemon=True)

    def __enter__(self) -> Lag:
        self._serving.start()
        return self

    def __exit__(self, *exception: object) -> None:
        for each in (self._listener, self._follower, self._leader):
            _shutdown(each)
        self._serving.join()
        self._listener.close()

    @property
    def port(self) -> int:
        """The port that the follower connects to."""
        return int(self._listener.getsockname()[1])

    def begin(self) -> None:
        """Start buffering commits. The follower stays in the quorum and keeps revalidating sessions."""
        with self._sending:
            self._held = []

    def end(self) -> None:
        """Deliver the buffered commits and stop buffering."""
        with self._sending:
            assert self._held is not None
            assert self._follower is not None
            self._follower.sendall(b"".join(self._held))
            self._held = None

    def _serve(self) -> None:
        """Serve connections sequentially. A follower has only one at a time."""
        while True:
            try:
                self._follower, _ = self._listener.accept()
            except OSError:  # the listener was closed
                return
            with self._follower, socket.create_connection((_LOOPBACK, self._leader_port)) as self._leader:
                back = threading.Thread(target=self._to_leader, daemon=True)
                back.start()
                with contextlib.suppress(OSError):
                    self._to_follower(self._leader, self._follower)
                _shutdown(self._leader)
                _shutdown(self._follower)
                back.join()

    def _to_leader(self) -> None:
        assert self._follower is not None
        assert self._leader is not None
        with contextlib.suppress(OSError):
            while data := self._follower.recv(65536):
                self._leader.sendall(data)
        _shutdown(self._leader)
        _shutdown(self._follower)

    def _to_follower(self, leader: socket.socket, follower: socket.socket) -> None:
        stream = leader.makefile("rb")
        with stream:
            while True:
                head = stream.read(16)  # type, zxid, data length
                if len(head) < 16:
                    return
                kind, _, size = struct.unpack(">iqi", head)
                packet = head + stream.read(max(size, 0) + 4)  # the data, then an always empty authinfo list
                with self._sending:
                    if self._held is None or kind in (_PROPOSAL, _PING, _REVALIDATE):
                        follower.sendall(packet)
                    else:
                        self._held.append(packet)
                if kind == _SNAP:
                    snapshot = bytearray()
                    while not snapshot.endswith(_SNAP_END):
                        snapshot += stream.read(1)
                    follower.sendall(snapshot)


def _shutdown(connection: socket.socket | None) -> None:
    if connection is not None:
        with contextlib.suppress(OSError):  # already disconnected
            connection.shutdown(socket.SHUT_RDWR)
