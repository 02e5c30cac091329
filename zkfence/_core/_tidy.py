"""Tidying: locks that nobody has used for a while are deleted, each with its counter paths in one transaction.

Nobody can lose a lock by it, or get a token twice: ZooKeeper deletes no node that has children, so nobody is in a lock
that goes, and whoever comes later opens it again, in the next epoch.

ZooKeeper has no time of a lock's last use, only the number of the transaction in which somebody last came or went.
Other nodes tell both number and time of one. So a lock is known to be idle since the next of those.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from .._errors import LockError, NamespaceDamaged
from ._layout import Layout, counter_path, load_epoch
from ._lock_nodes import LockNodes, read_lock_nodes
from ._operations import (
    ConnectionLost,
    Delete,
    Failure,
    Get,
    Multi,
    Node,
    NoNode,
    SessionLost,
    SetData,
    Steps,
    read,
    send,
    unwrap,
)


class Dates:
    """Collects what the locks' nodes reveal about the times of transactions.

    ``last_before`` is the last transaction that is known to be from before ``time``, in seconds since 1970, and
    ``newest`` the last one whose time is known. Both are 0 if there is none.
    """

    def __init__(self, time: float) -> None:
        self._milliseconds = time * 1000
        self.last_before = 0
        self.newest = 0

    def add(self, lock: LockNodes) -> None:
        for stat in lock.stats:
            for zxid, moment in ((stat.czxid, stat.ctime), (stat.mzxid, stat.mtime)):
                self.newest = max(self.newest, zxid)
                if moment <= self._milliseconds:
                    self.last_before = max(self.last_before, zxid)


def leave_date(path: str) -> Steps[None]:
    """Write into the lock's counter path what is there already: then it tells when that was, and so of all that was
    before. Best done to a lock that is used seldom, which keeps the date. Where it fails, the next run does it."""
    lock = (yield from read_lock_nodes([path]))[path]
    if not isinstance(lock, LockNodes) or not lock.counters:
        return
    counter = counter_path(path, max(lock.counters))
    (node,) = yield from read(Get(counter))
    if isinstance(node, Node):
        yield from send(Multi((SetData(counter, node.data, node.stat.version),)))


def remove_idle(layout: Layout, paths: Sequence[str], last: int) -> Steps[Mapping[str, LockError | None]]:
    """Delete those locks, of up to a hundred, that are empty and were not used after the transaction ``last``.

    Tells of each that is gone ``None``, and of others why it cannot be deleted. Raises `SessionLost`,
    `NamespaceDamaged`.
    """
    told: dict[str, LockError | None] = {}
    left = paths
    while left:
        found = yield from read_lock_nodes(left)
        # Read after the locks, so that one that was just reopened is not mistaken for damage.
        (epoch,) = yield from read(Get(layout.epoch))
        if isinstance(epoch, NoNode):
            raise NamespaceDamaged(layout.epoch, "it is missing")
        issued = load_epoch(layout.epoch, unwrap(epoch).data)
        idle = []
        for path, lock in found.items():
            if isinstance(lock, NoNode):
                told[path] = None
            elif isinstance(lock, LockError):
                told[path] = lock
            elif isinstance(lock, LockNodes) and lock.is_empty and lock.last_used <= last:
                if max(lock.counters) <= issued:
                    idle.append(lock)
                else:  # it would be opened again below its old tokens
                    told[path] = NamespaceDamaged(layout.epoch, f"it is lower than the epoch of {path}")
        if not idle:
            break
        replies = yield from send(*(_deletion(lock) for lock in idle))
        left = []
        for lock, result in zip(idle, replies.results, strict=True):
            if isinstance(result, SessionLost):
                raise SessionLost
            if isinstance(result, ConnectionLost):
                left.append(lock.path)  # applied or not: the next look tells
            elif isinstance(result, LockError):
                told[lock.path] = result
            elif not isinstance(result, Failure):  # which says that somebody came
                told[lock.path] = None
    return told


def _deletion(lock: LockNodes) -> Multi:
    return Multi((*(Delete(counter_path(lock.path, epoch)) for epoch in lock.counters), Delete(lock.path)))
