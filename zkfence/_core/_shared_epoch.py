"""Opening new locks without competing for ``/epoch``. The proof is in docs/internals/protocol.md, "Shared epochs"."""

from __future__ import annotations

from contextlib import suppress

from ._attempt import Attempt
from ._cache import LockFacts, Namespace, SharedEpoch
from ._layout import EPOCHS, PLACEHOLDER, Layout, counter_path, dump, load_epoch, marker_path, may_be_slot
from ._operations import (
    BadVersion,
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
    ask,
    read,
    send,
    unwrap,
)
from ._release import remove_marker


def may_share(attempt: Attempt) -> bool:
    """A placeholder must be writable. Slots need distinct tokens, by which an eviction identifies their holders."""
    is_writable = attempt.may_write is not None and attempt.may_write()
    return is_writable and not attempt.path and not may_be_slot(attempt.lock_name)


def deletions(locks: Stat | Exception) -> tuple[int, int] | None:
    """A value that changes whenever a lock is deleted, from the stat of ``/locks``. ``None`` if it is unknown.

    ``cversion`` counts creations plus deletions of children. It overflows long before the server's counter stops.
    """
    if isinstance(locks, Exception) or locks.cversion < 0:
        return None
    return locks.czxid, locks.cversion - locks.numChildren


def share_epoch(layout: Layout, lock: str, namespace: Namespace) -> Steps[None]:
    """Try once to set ``namespace.shared``, unless another client has opened ``lock`` by now."""
    locks, node, opened = yield from read(Exists(layout.locks), Get(layout.epoch), Exists(lock))
    deleted = deletions(locks)
    if deleted is None or not isinstance(node, Node) or namespace.shared is not None:
        return
    epoch = load_epoch(layout.epoch, node.data) + 1
    if epoch >= EPOCHS or not isinstance(opened, NoNode):
        return
    with suppress(ConnectionLost, NoNode):
        with suppress(BadVersion):  # another client raised it, which is just as good
            yield from ask(Multi((SetData(layout.epoch, str(epoch).encode(), node.stat.version),)))
        namespace.shared = SharedEpoch(epoch, deleted)


def reserve_name(attempt: Attempt, session: SessionView, namespace: Namespace, shared: SharedEpoch) -> Steps[bool]:
    """Step 1: create the lock as a placeholder with a marker. Returns whether it may get the shared epoch."""
    yield WaitConnected()
    attempt.reserve_room(shared.epoch)
    attempt.marker = marker_path(attempt.lock_path, attempt.guid)
    placeholder = Multi((Create(attempt.lock_path, PLACEHOLDER), Create(attempt.marker, ephemeral=True)))
    replies = yield from send(placeholder, Exists(attempt.layout.locks))
    created, locks = replies.results
    if isinstance(created, NodeExists):
        attempt.marker = ""
        return False
    if not isinstance(created, ConnectionLost | NoNode):
        unwrap(created)
        if deletions(locks) == shared.deletions and session.is_unbroken(namespace.seal):
            return True
    namespace.shared = None
    yield from remove_marker(attempt)
    return False


def opening(attempt: Attempt, facts: LockFacts, contender: str) -> Multi:
    """Step 2: replace the marker with the counter path and its first contender."""
    return Multi(
        (
            Check(attempt.layout.namespace, facts.namespace.version),
            Delete(attempt.marker),
            SetData(attempt.lock_path, dump(epoch=facts.epoch), 0),
            Create(counter_path(attempt.lock_path, facts.epoch)),
            Create(contender, attempt.data, ephemeral=True),
        )
    )
