"""Nodes: when ZooKeeper made and deleted each contender's node, read from a server's transaction log.

No clock tells in which order two things were committed, but the log does.
"""

from __future__ import annotations

import heapq
import os
import struct
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

from zkfence_receivers._shared._paths import local_path

from .._core._layout import CEILING, epochs_in, parse_node_name
from ._history import HistoryError

# The format: FileTxnLog, SerializeUtils and zookeeper.jute in ZooKeeper's sources; everything is big-endian.
_MAGIC: Final = b"ZKLG"
_VERSION: Final = 2
_FILE_HEADER: Final = struct.Struct(">4siq")
_RECORD: Final = struct.Struct(">qi")  # Adler-32 and size of a transaction; zeros follow the last one
_HEADER: Final = struct.Struct(">qiqqi")  # session, cxid, zxid, time, type
_INT: Final = struct.Struct(">i")
_CREATES: Final = frozenset({1, 15, 19, 21})  # create, create2, createContainer, createTTL
_DELETES: Final = frozenset({2, 20})  # delete, deleteContainer
_MULTI: Final = 14
_CLOSE_SESSION: Final = -11
_OF_NO_CLIENT: Final = 0  # a client counts its requests from 1

ALWAYS: Final = 2**63  # later than every transaction


@dataclass(slots=True)
class Node:
    """A contender's node. Zxids number all transactions in the order in which they were committed."""

    path: str
    session: int
    created: int
    number: int
    prefix: str
    epoch: int
    deleted: int = ALWAYS
    expired: bool = False  # it went with its session, which ZooKeeper has ended for want of a sign of life

    @property
    def token(self) -> int:
        return self.epoch * 2**31 + self.number


class Nodes:
    """All contenders' nodes in the transaction log."""

    def __init__(self) -> None:
        self.by_owner: dict[tuple[str, int], Node] = {}
        self.by_lock: dict[str, list[Node]] = defaultdict(list)
        self.counters: set[str] = set()  # counter paths whose whole life is in the log
        self._alive: dict[str, Node] = {}
        self._owned: dict[int, set[str]] = defaultdict(set)

    @classmethod
    def read(cls, *folders: str | os.PathLike[str]) -> Nodes:
        """Read the ``log.*`` files in a server's data directory or its ``version-2`` subdirectory.

        If servers were killed or partitioned, pass the directories of all of them: a server that recovered from a
        snapshot has a gap in its log and may have uncommitted transactions. The majority decides. Raises `HistoryError`
        if a log is missing or unreadable.
        """
        nodes = cls()
        logs = heapq.merge(*map(_log, folders), key=attrgetter("zxid"))
        for _, copies in groupby(logs, key=attrgetter("zxid")):
            transaction, *others = copies
            if 2 * (1 + len(others)) > len(folders):
                nodes._take(transaction)
        return nodes

    def _take(self, transaction: _Transaction) -> None:
        path, zxid, session, cxid, kind, body = transaction
        if kind == _CLOSE_SESSION:
            self._close(session, zxid, expired=cxid == _OF_NO_CLIENT)
            return
        try:
            self._apply(session, zxid, kind, body)
        except (ValueError, struct.error) as error:
            raise HistoryError(f"{path} cannot be read: {error}") from error

    def _apply(self, session: int, zxid: int, kind: int, body: bytes) -> None:
        if kind in _CREATES:
            self._create(_text(body, 0), session, zxid)
        elif kind in _DELETES:
            self._delete(_text(body, 0), zxid)
        elif kind == _MULTI:
            (count,) = _INT.unpack_from(body)
            at = _INT.size
            for _ in range(count):
                inner, size = struct.unpack_from(">ii", body, at)
                at += 8
                self._apply(session, zxid, inner, body[at : at + size])
                at += max(size, 0)

    def _close(self, session: int, zxid: int, *, expired: bool) -> None:
        for path in self._owned.pop(session, ()):
            self._delete(path, zxid, expired=expired)

    def _create(self, path: str, session: int, zxid: int) -> None:
        parent, _, name = path.rpartition("/")
        lock, _, epoch = parent.rpartition("/")
        contender, epochs = parse_node_name(name), epochs_in([epoch])
        if contender is None or not epochs:
            self.counters.add(path)
            return
        node = Node(path, session, zxid, contender.number, contender.prefix, epochs[0])
        self.by_owner[path, session] = self._alive[path] = node
        self._owned[session].add(path)
        if 0 <= contender.number < CEILING:
            self.by_lock[lock].append(node)

    def _delete(self, path: str, zxid: int, *, expired: bool = False) -> None:
        node = self._alive.pop(path, None)
        if node is not None:
            node.deleted, node.expired = zxid, expired
            if node.session in self._owned:
                self._owned[node.session].discard(path)


class _Transaction(NamedTuple):
    path: Path
    zxid: int
    session: int
    cxid: int
    kind: int
    body: bytes


def _log(folder: str | os.PathLike[str]) -> Iterator[_Transaction]:
    """All transactions in the log of one server, in their order. It repeats some when it has lost its leader."""
    root = local_path(folder)
    files = list(root.glob("log.*")) or list(root.glob("version-2/log.*"))
    if not files:
        raise HistoryError(f"{root} contains no transaction log (log.* or version-2/log.*)")
    last = 0
    for path in sorted(files, key=lambda path: int(path.suffix[1:], 16)):
        try:
            for transaction in _transactions(path):
                if transaction.zxid > last:
                    last = transaction.zxid
                    yield transaction
        except (ValueError, struct.error) as error:
            raise HistoryError(f"{path} cannot be read: {error}") from error


def _transactions(path: Path) -> Iterator[_Transaction]:
    """Those in one file; a torn one at its end does not count."""
    log = path.read_bytes()
    magic, version, _ = _FILE_HEADER.unpack_from(log)
    if magic != _MAGIC or version != _VERSION:
        raise ValueError("not a ZooKeeper transaction log")
    at = _FILE_HEADER.size
    while at + _RECORD.size <= len(log):
        _, size = _RECORD.unpack_from(log, at)
        at += _RECORD.size
        if size <= 0 or at + size >= len(log):
            return
        session, cxid, zxid, _, kind = _HEADER.unpack_from(log, at)
        yield _Transaction(path, zxid, session, cxid, kind, log[at + _HEADER.size : at + size])
        at += size + 1  # behind a mark of one byte


def _text(body: bytes, at: int) -> str:
    (size,) = _INT.unpack_from(body, at)
    return body[at + _INT.size : at + _INT.size + size].decode()
