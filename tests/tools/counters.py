"""Set the sequence counter of a ZooKeeper node, or the epoch counter of a namespace, to any value.

Reaching a limit through requests would take 2**31 of them. The counters are a node's ``cversion`` and ``version``, so
this module edits them in the snapshot file while the server is stopped.
"""

import struct
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from zkfence.testing import LocalEnsemble, LocalNode

# For the big-endian file format, see FileSnap, SerializeUtils and DataTree.serialize in ZooKeeper's sources.
_MAGIC: Final = b"ZKSN"
_VERSION: Final = 2
_STAT: Final = struct.Struct(">qqqqiiiqq")  # czxid mzxid ctime mtime version cversion aversion ephemeralOwner pzxid
_VERSION_AT: Final = struct.calcsize(">qqqq")
_CVERSION_AT: Final = struct.calcsize(">qqqqi")
_ACL_SIZE: Final = struct.calcsize(">q")  # a node's index into the ACL table
_SESSION_SIZE: Final = struct.calcsize(">qi")
_END: Final = "/"  # end marker (the root's path is empty in a snapshot)
_SEAL: Final = struct.Struct(">qi1s")  # Adler-32 of the preceding bytes, then a one-character string


def set_counters(ensemble: LocalEnsemble, counters: Mapping[str, int]) -> None:
    """Set the number of each path's next sequential child. Restarts the single-server ensemble.

    Sessions survive the restart. Raises `KeyError` if a path does not exist.
    """
    with _edited_snapshot(ensemble) as snapshot:
        for name, number in counters.items():
            snapshot.set_cversion(name, number)


def age_namespace(
    ensemble: LocalEnsemble, used: int, namespace: str = "/zkfence", *, locks_created: int | None = None
) -> None:
    """Make an existing namespace look as if it had issued ``used`` epochs. Restarts the single-server ensemble.

    ``locks_created`` sets the number of children ever created under ``locks``. Clients see twice that number, less the
    present children, as ``cversion``, which is negative from 2**30. The server stops counting at 2**31 - 1.

    Sessions survive the restart, but no client may write meanwhile. Raises `KeyError` if the namespace does not exist.
    """
    with _edited_snapshot(ensemble) as snapshot:
        snapshot.set_data(f"{namespace}/epoch", str(used).encode(), version=used)
        if locks_created is not None:
            snapshot.set_cversion(f"{namespace}/locks", min(locks_created, 2**31 - 1))


@contextmanager
def _edited_snapshot(ensemble: LocalEnsemble) -> Iterator[Snapshot]:
    (node,) = ensemble.nodes
    path = complete_snapshot(node)
    snapshot = Snapshot(path.read_bytes())
    yield snapshot
    path.write_bytes(snapshot.sealed())
    ensemble.restart()


def complete_snapshot(node: LocalNode) -> Path:
    """Stop the server and return the path of a snapshot that includes all transactions.

    On startup, ZooKeeper replays its log, takes a snapshot and starts a new log file for later transactions.
    """
    folder = node.folder / "data" / "version-2"
    for _ in range(10):
        node.restart()
        node.wait_until_serving()
        node.kill()
        newest = max(folder.glob("snapshot.*"), key=_zxid)
        if all(_zxid(log) <= _zxid(newest) for log in folder.glob("log.*")):
            return newest
        # A session expiry or a client wrote after the snapshot. Retry.
    raise AssertionError("the server is never idle: something else is using it")


def _zxid(file: Path) -> int:
    return int(file.suffix.removeprefix("."), 16)


class Snapshot:
    """An uncompressed ZooKeeper snapshot (3.5 to 3.9), indexed by the offset of each node's data."""

    def __init__(self, data: bytes) -> None:
        self._data = bytearray(data)
        self._index()

    def cversion(self, path: str) -> int:
        """Return the number of the node's next sequential child."""
        stat = _STAT.unpack_from(self._data, self._stat_at(path))
        return int(stat[5])

    def set_cversion(self, path: str, value: int) -> None:
        struct.pack_into(">i", self._data, self._stat_at(path) + _CVERSION_AT, value)

    def set_data(self, path: str, data: bytes, *, version: int) -> None:
        """Replace the node's data. ``version`` wraps around like a Java int."""
        stat_at = self._stat_at(path)
        struct.pack_into(">I", self._data, stat_at + _VERSION_AT, version % 2**32)
        self._data[self._nodes[path] : stat_at - _ACL_SIZE] = struct.pack(">i", len(data)) + data
        self._index()  # the later nodes have moved

    def sealed(self) -> bytes:
        """Return the snapshot with a new checksum.

        The tree digest and last zxid that newer servers append are omitted. They would be wrong, and they are optional.
        """
        body = bytes(self._data[: self._end])
        return body + _SEAL.pack(zlib.adler32(body), 1, b"/")

    def _index(self) -> None:
        self._nodes: dict[str, int] = dict(self._walk())
        self._end = self._at

    def _stat_at(self, path: str) -> int:
        at = self._nodes[path]
        return at + 4 + max(self._int(at), 0) + _ACL_SIZE

    def _walk(self) -> Iterator[tuple[str, int]]:
        """Yield each node's path and the offset of its data, which starts with the length."""
        if self._data[:4] != _MAGIC or self._int(4) != _VERSION:
            raise ValueError("this is no snapshot, or a compressed one")
        self._at = 16  # skip the header, which ends with the database ID
        self._skip(self._next_int() * _SESSION_SIZE)
        for _ in range(self._next_int()):  # ACL table
            self._skip(8)
            for _ in range(self._next_int()):
                self._skip(4)
                self._next_text()
                self._next_text()
        while (path := self._next_text()) != _END:
            yield path or "/", self._at
            self._skip(max(self._next_int(), 0))  # node data (length -1 if null)
            self._skip(_ACL_SIZE + _STAT.size)

    def _int(self, at: int) -> int:
        value: int = struct.unpack_from(">i", self._data, at)[0]
        return value

    def _next_int(self) -> int:
        self._skip(4)
        return self._int(self._at - 4)

    def _next_text(self) -> str:
        size = self._next_int()
        self._skip(size)
        return self._data[self._at - size : self._at].decode()

    def _skip(self, size: int) -> None:
        self._at += size
