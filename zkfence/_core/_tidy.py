"""Deleting idle locks, each with its counter paths in one transaction.

This cannot revoke a grant or reissue a token. ZooKeeper does not delete a node that has children, so a deleted lock has
no contenders, and the next acquisition recreates it in a higher epoch.

How long a lock has been idle must be inferred. For the last creation or deletion of a child, ZooKeeper records only the
zxid (transaction id), not the time. But every node's stat has both the zxid and the time of its creation and of its
last data change. Zxids increase over time, so if such a (zxid, time) pair, from any node, has a zxid at or above that
of the lock's last use, the lock has been idle at least since that pair's time. The pairs of temporary locks disappear
with their nodes within minutes, so `record_timestamp` creates a longer-lived pair by writing to a lock that is not
being deleted.
"""

import math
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


class ZxidTimes:
    """Finds the zxids on either side of ``time`` (Unix time), from the zxids and timestamps in the stats of lock nodes.

    ``last_before`` is the highest zxid that is known to be from ``time`` or earlier, or 0 if there is none.
    ``first_after`` is the lowest zxid that is known to be later, or infinity if there is none. A zxid between the two
    could be on either side.
    """

    def __init__(self, time: float) -> None:
        self._milliseconds = time * 1000
        self.last_before = 0
        self.first_after = math.inf

    def add(self, lock: LockNodes) -> None:
        for stat in lock.stats:
            for zxid, timestamp in ((stat.czxid, stat.ctime), (stat.mzxid, stat.mtime)):
                if timestamp <= self._milliseconds:
                    self.last_before = max(self.last_before, zxid)
                else:
                    self.first_after = min(self.first_after, zxid)


def has_timestamp(lock: LockNodes) -> bool:
    """Return whether one of the lock's nodes was created or had its data set at or after the lock's last use.

    That node's ``mtime`` then shows that the lock has been idle at least since that time. Do not call
    `record_timestamp` on such a lock: it could replace the ``mtime`` with the current time, and the lock would appear
    to have been idle for less time.
    """
    return any(stat.mzxid >= lock.last_used for stat in lock.stats)


def record_timestamp(path: str) -> Steps[None]:
    """Rewrite the data of the lock's counter path, so that its stat pairs the current zxid with a time.

    The timestamp survives longest on a rarely used lock. Failures are ignored, because the next run retries.
    """
    lock = (yield from read_lock_nodes([path]))[path]
    if not isinstance(lock, LockNodes) or not lock.counters:
        return
    counter = counter_path(path, max(lock.counters))
    (node,) = yield from read(Get(counter))
    if isinstance(node, Node):
        yield from send(Multi((SetData(counter, node.data, node.stat.version),)))


def remove_idle(layout: Layout, paths: Sequence[str], last: int) -> Steps[Mapping[str, LockError | None]]:
    """Delete the locks in ``paths`` (at most 100) that are empty and were not used after the zxid ``last``.

    The result maps each deleted or missing lock to ``None``, and each lock that could not be deleted to its error.
    Raises `SessionLost` or `NamespaceDamaged`.
    """
    outcomes: dict[str, LockError | None] = {}
    remaining = paths
    while remaining:
        found = yield from read_lock_nodes(remaining)
        # Read /epoch after the locks, so that a lock that was just recreated is not reported as damage.
        (epoch,) = yield from read(Get(layout.epoch))
        if isinstance(epoch, NoNode):
            raise NamespaceDamaged(layout.epoch, "it is missing")
        issued = load_epoch(layout.epoch, unwrap(epoch).data)
        idle = []
        for path, lock in found.items():
            if isinstance(lock, NoNode):
                outcomes[path] = None
            elif isinstance(lock, LockError):
                outcomes[path] = lock
            elif isinstance(lock, LockNodes) and lock.is_empty and lock.last_used <= last:
                if max(lock.counters) <= issued:
                    idle.append(lock)
                else:  # recreating the lock would reissue old tokens
                    outcomes[path] = NamespaceDamaged(layout.epoch, f"it is lower than the epoch of {path}")
        if not idle:
            break
        replies = yield from send(*(_deletion(lock) for lock in idle))
        remaining = []
        for lock, result in zip(idle, replies.results, strict=True):
            if isinstance(result, SessionLost):
                raise SessionLost
            if isinstance(result, ConnectionLost):
                remaining.append(lock.path)  # the next read shows whether the deletion was applied
            elif isinstance(result, LockError):
                outcomes[lock.path] = result
            elif not isinstance(result, Failure):  # a Failure means that the lock changed concurrently
                outcomes[lock.path] = None
    return outcomes


def _deletion(lock: LockNodes) -> Multi:
    return Multi((*(Delete(counter_path(lock.path, epoch)) for epoch in lock.counters), Delete(lock.path)))
