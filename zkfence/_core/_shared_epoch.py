"""Creating locks without competing for ``/epoch``. The proof is in docs/internals/protocol.md, "Shared epochs"."""

from __future__ import annotations

from ._attempt import Attempt
from ._cache import CachedLock, Namespace, SharedEpoch
from ._layout import EPOCHS, PLACEHOLDER, Layout, dump, load_epoch, marker_path, may_be_slot
from ._operations import (
    Check,
    ConnectionLost,
    Create,
    Delete,
    Exists,
    Get,
    Multi,
    Node,
    NodeExists,
    NoNode,
    SessionView,
    SetData,
    Stat,
    Steps,
    WaitConnected,
    read,
    send,
    unwrap,
)
from ._release import remove_marker


def may_share(attempt: Attempt) -> bool:
    """Return whether the attempt may use a shared epoch, which requires write permission on the placeholder.

    Semaphore slots never share an epoch, because eviction needs a distinct token for each holder.
    """
    is_writable = attempt.may_write is not None and attempt.may_write()
    return is_writable and not attempt.path and not may_be_slot(attempt.lock_name)


def deletions(locks: Stat | Exception) -> tuple[int, int] | None:
    """Return a value that changes whenever a lock is deleted, given the stat of ``/locks``, or ``None`` if unknown.

    ``cversion`` counts child creations plus deletions. It turns negative long before the server stops counting.
    """
    if isinstance(locks, Exception) or locks.cversion < 0:
        return None
    return locks.czxid, locks.cversion - locks.numChildren


def share_epoch(layout: Layout, lock: str, namespace: Namespace) -> Steps[None]:
    """Make one attempt to set ``namespace.shared``, unless another client has already created ``lock``."""
    locks, node, opened = yield from read(Exists(layout.locks), Get(layout.epoch), Exists(lock))
    if isinstance(node, Node) and namespace.shared is None and isinstance(opened, NoNode):
        namespace.shared = yield from _issue(layout, locks, node)


def _issue(layout: Layout, locks: Stat | Exception, node: Node) -> Steps[SharedEpoch | None]:
    """Issue the next epoch as a shared epoch. ``node`` is ``/epoch``, and must have been read *after* ``locks``."""
    epoch = load_epoch(layout.epoch, node.data) + 1
    if epoch >= EPOCHS:
        return None
    increment = Multi((SetData(layout.epoch, str(epoch).encode(), node.stat.version),))
    _, after = (yield from send(increment, Get(layout.epoch))).results
    # It does not matter whether this client or another one incremented /epoch.
    is_issued = isinstance(after, Node) and load_epoch(layout.epoch, after.data) >= epoch
    return SharedEpoch(epoch, deletions(locks)) if is_issued else None


def reserve_name(attempt: Attempt, session: SessionView, namespace: Namespace) -> Steps[CachedLock | None]:
    """Reserve the name with a placeholder node and select its epoch. Return ``None`` to fall back to `find_epoch`."""
    layout, shared = attempt.layout, namespace.shared
    if shared is None or not may_share(attempt):
        return None
    yield WaitConnected()
    attempt.reserve_quota(shared.epoch)
    attempt.marker = marker_path(attempt.lock_path, attempt.guid)
    lock = Create(attempt.lock_path, PLACEHOLDER, container=attempt.temporary)
    placeholder = Multi((lock, Create(attempt.marker, ephemeral=True)))
    created, locks, node = (yield from send(placeholder, Exists(layout.locks), Get(layout.epoch))).results
    if isinstance(created, NodeExists):
        attempt.marker = ""
        return None
    if not isinstance(created, ConnectionLost | NoNode):
        unwrap(created)
    if created is None and isinstance(node, Node):
        issued = load_epoch(layout.epoch, node.data)
        if shared.deletions is None or deletions(locks) != shared.deletions or shared.epoch > issued:
            # Earlier locks of this name were deleted before the placeholder existed, so none had an epoch above
            # `issued`.
            is_contended = issued > shared.epoch  # without contention, the plain compare-and-set is faster
            shared = yield from _issue(layout, locks, node)
            namespace.shared = shared if is_contended else None
        if shared is not None and session.is_unbroken(namespace.seal):
            return CachedLock(namespace, shared.epoch, older_epochs_empty=True)
    namespace.shared = None
    yield from remove_marker(attempt)
    return None


def opening(attempt: Attempt, facts: CachedLock) -> tuple[Check, Delete, SetData]:
    """Return the operations that turn the placeholder from `reserve_name` into a lock, for the first contender."""
    return (
        Check(attempt.layout.namespace, facts.namespace.version),
        Delete(attempt.marker),
        SetData(attempt.lock_path, dump(epoch=facts.epoch), 0),
    )
