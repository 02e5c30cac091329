"""Finding a lock's current epoch, creating namespaces and locks, and epoch rollover."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from .._errors import EpochExhausted, LockError, MissingChroot, NamespaceDamaged
from .._logging import get_logger
from ._attempt import Attempt
from ._cache import CachedLock, Namespace, Prediction
from ._first_contender import create_with_first_contender
from ._layout import EPOCHS, PLACEHOLDER, Layout, counter_path, dump, load_epoch, load_lock_epoch, load_namespace_id
from ._operations import (
    Backoff,
    BadVersion,
    Check,
    ConnectionLost,
    Create,
    Delete,
    Exists,
    Failure,
    Get,
    Multi,
    Node,
    NodeExists,
    NoNode,
    NotEmpty,
    Seal,
    SessionLost,
    SessionView,
    SetData,
    Steps,
    read,
    send,
    send_one,
    unwrap,
)
from ._shared_epoch import may_share, reserve_name, share_epoch

_log: Final = get_logger()
_WARN_AT: Final = EPOCHS // 2
_CONFLICTS: Final = (BadVersion, NodeExists, NoNode)  # raised when a transaction loses a race
# Start with a longer backoff, because all new locks compete for /epoch and each attempt takes two round trips.
_BACKOFF_OFFSET: Final = 2


def find_namespace(layout: Layout, session: SessionView, fresh_id: Callable[[], str]) -> Steps[Namespace]:
    """Return the cached namespace, or read and watch it. Create it if it does not exist.

    ``fresh_id`` must return a new id on every call, because a deleted namespace may already have issued tokens.
    """
    while (known := session.cache.namespace(layout.namespace)) is None:
        seal = Seal(layout.namespace, session.connection)
        epoch, node = yield from read(Get(layout.epoch), Get(layout.namespace, seal=seal))
        if isinstance(node, NoNode) or isinstance(epoch, NoNode):
            yield from create_namespace(layout, dump(id=fresh_id()))
            continue
        unwrap(epoch)
        namespace_id = load_namespace_id(layout.namespace, unwrap(node).data)
        return session.cache.add_namespace(Namespace(seal, namespace_id, node.stat.version))
    return known


def facts_of(namespace: Namespace, lock: str, node: Node) -> CachedLock:
    """Build a cache entry from the lock's node. With only one child, the lock has no older counter paths."""
    return CachedLock(namespace, load_lock_epoch(lock, node.data), older_epochs_empty=node.stat.numChildren == 1)


def find_existing(attempt: Attempt, session: SessionView) -> Steps[CachedLock | None]:
    """Look up a lock that probably exists with a single read. Return ``None`` to fall back to `find_epoch`."""
    namespace = session.cache.namespace(attempt.layout.namespace)
    if namespace is not None and namespace.issued:
        (node,) = yield from read(Get(attempt.lock_path))
        if isinstance(node, Node) and (facts := facts_of(namespace, attempt.lock_path, node)).epoch <= namespace.issued:
            return facts
    return None


def reserve_new(attempt: Attempt, session: SessionView) -> Steps[CachedLock | None]:
    """Reserve a temporary lock without a lookup if the previous lock was also new. Return ``None`` to fall back."""
    namespace = session.cache.namespace(attempt.layout.namespace)
    if namespace is None or namespace.issued or not attempt.temporary:
        return None
    return (yield from reserve_name(attempt, session, namespace))


def find_epoch(
    attempt: Attempt,
    session: SessionView,
    fresh_id: Callable[[], str],
    *,
    closed: int | None = None,
    missing: bool = False,
) -> Steps[CachedLock]:
    """Return the lock's current epoch, creating the namespace and the lock if necessary. Raises `SessionLost`.

    ``closed`` is an epoch whose counter path has reached the ceiling or, if ``missing`` is true, did not exist. If that
    epoch is still current, the lock is rolled, and the attempt's node is deleted in the same transaction.

    If ``attempt.marker`` is set afterwards, the caller must send `_shared_epoch.opening`. For a temporary lock, this
    call may also create the attempt's node.
    """
    return _EpochLookup(attempt, session, closed, missing).run(fresh_id)


class _EpochLookup:
    """The retry loop of `find_epoch`. A step returns ``None`` if it lost a race and the lock must be read again."""

    def __init__(self, attempt: Attempt, session: SessionView, closed: int | None, missing: bool) -> None:
        self._attempt = attempt
        self._session = session
        self._layout = attempt.layout
        self._lock = attempt.lock_path
        self._closed = closed
        self._missing = missing
        self._tries = 0
        self._occupied = 0  # an epoch to skip, because a foreign node occupies its counter path

    def run(self, fresh_id: Callable[[], str]) -> Steps[CachedLock]:
        facts = None
        while facts is None:
            namespace = yield from find_namespace(self._layout, self._session, fresh_id)
            epoch_node, lock_node, closed = yield from self._read()
            if isinstance(epoch_node, NoNode):
                yield from create_namespace(self._layout, dump(id=fresh_id()))
                continue
            issued = load_epoch(self._layout.epoch, unwrap(epoch_node).data)
            namespace.issued = 0 if isinstance(lock_node, NoNode) else issued
            with suppress(ConnectionLost):  # the next read shows whether the transaction was applied
                if not isinstance(lock_node, NoNode):
                    facts = yield from self._use_or_roll(namespace, epoch_node, issued, unwrap(lock_node), closed)
                elif namespace.shared is not None and may_share(self._attempt):
                    facts = yield from reserve_name(self._attempt, self._session, namespace)
                else:
                    facts = yield from self._create_lock(namespace, epoch_node, issued)
        return facts

    def _read(self) -> Steps[tuple[Any, Any, int | None]]:
        """Return the ``/epoch`` node, the lock's node, and the closed epoch if its path is still unusable."""
        attempt = self._attempt
        # Read /epoch before the lock, so that a roll based on stale lock data fails the version check on /epoch.
        reads = [Get(self._layout.epoch), Get(self._lock)]
        if attempt.path:
            reads.append(Get(attempt.path))
        elif self._missing and self._closed is not None:
            reads.append(Get(counter_path(self._lock, self._closed)))
        epoch_node, lock_node, *proof = yield from read(*reads)
        if attempt.path and (isinstance(proof[0], NoNode) or unwrap(proof[0]).stat.czxid != attempt.czxid):
            attempt.clear_node()
            self._closed = None  # only the attempt's node showed that the counter path is closed
        is_recreated = not attempt.path and proof and not isinstance(proof[0], NoNode)
        return epoch_node, lock_node, None if is_recreated else self._closed

    def _use_or_roll(
        self, namespace: Namespace, epoch_node: Node, issued: int, lock_node: Node, closed: int | None
    ) -> Steps[CachedLock | None]:
        """Return the state of an existing lock. If its epoch equals ``closed``, roll the lock first."""
        facts = facts_of(namespace, self._lock, lock_node)
        if facts.epoch > issued and lock_node.data != PLACEHOLDER:
            yield from _check_issued(self._attempt, facts.epoch)
            return None
        if self._attempt.temporary and not lock_node.stat.numChildren and (yield from _remove_childless(self._lock)):
            return None
        return facts if facts.epoch != closed else (yield from self._roll(namespace, epoch_node, issued, lock_node))

    def _roll(self, namespace: Namespace, epoch_node: Node, issued: int, lock_node: Node) -> Steps[CachedLock | None]:
        """Move the lock to a new epoch, deleting the attempt's node in the same transaction."""
        epoch = self._next_epoch(issued)
        deletion = [Delete(self._attempt.path)] if self._attempt.path else []
        increments = self._increments(issued, epoch_node.stat.version, epoch)
        update = SetData(self._lock, dump(epoch=epoch), lock_node.stat.version)
        try:
            yield from self._open_counter(epoch, (*deletion, *increments, update))
        except _CONFLICTS as failure:
            if isinstance(failure, NodeExists):
                self._occupied = epoch  # the version of /epoch matched, so this epoch was never issued
            yield from self._back_off()
            return None
        return CachedLock(namespace, epoch, prediction=Prediction.for_new_lock())

    def _create_lock(self, namespace: Namespace, epoch_node: Node, issued: int) -> Steps[CachedLock | None]:
        """Create the lock in a new epoch. After losing the race for ``/epoch``, switch to a shared epoch if allowed."""
        guards, version = [], epoch_node.stat.version
        if self._session.epoch_versions.get(self._layout.epoch, 0) > version:
            if (prediction := (yield from _predict_epoch(self._layout, self._session))) is None:
                return None
            guard, issued, version = prediction
            guards.append(guard)
        epoch = self._next_epoch(issued)
        create = Create(self._lock, dump(epoch=epoch), container=self._attempt.temporary)
        try:
            yield from self._open_counter(epoch, (*guards, *self._increments(issued, version, epoch), create))
        except _CONFLICTS as failure:
            if isinstance(failure, NoNode):
                yield from _check_locks(self._layout, epoch_node)
            if isinstance(failure, BadVersion) and may_share(self._attempt):
                yield from share_epoch(self._layout, self._lock, namespace)
                if namespace.shared is not None:
                    return None
            yield from self._back_off()
            return None
        return CachedLock(namespace, epoch, older_epochs_empty=True, prediction=Prediction.for_new_lock())

    def _next_epoch(self, issued: int) -> int:
        epoch = max(issued, self._occupied) + 1
        if epoch >= EPOCHS:
            raise EpochExhausted(self._layout.namespace)
        if epoch >= _WARN_AT:
            _log.warning("namespace %s has used %d of its %d epochs", self._layout.namespace, epoch, EPOCHS)
        return epoch

    def _increments(self, issued: int, version: int, epoch: int) -> Sequence[SetData]:
        """Return the writes that raise ``/epoch`` to ``epoch``. Each adds 1, to keep value and version in step."""
        path = self._layout.epoch
        writes = [SetData(path, str(issued + step + 1).encode(), version + step) for step in range(epoch - issued)]
        self._session.epoch_versions[path] = version + len(writes)
        return writes

    def _open_counter(self, epoch: int, changes: Sequence[Create | Delete | SetData | Check]) -> Steps[None]:
        """Create the counter path in one transaction with ``changes``, or raise the transaction's failure."""
        attempt = self._attempt
        try:
            # The server never removes a container that has had no child, so create the first contender with it. That is
            # not possible while the attempt has a node to delete, because an attempt tracks only one node.
            if attempt.temporary and not attempt.path:
                yield from create_with_first_contender(attempt, self._session, epoch, changes)
                return
            yield from send_one(Multi((*changes, Create(counter_path(self._lock, epoch), container=attempt.temporary))))
        except _CONFLICTS:
            self._session.epoch_versions.pop(self._layout.epoch, None)
            raise
        if attempt.path:
            attempt.clear_node()

    def _back_off(self) -> Steps[None]:
        yield Backoff(_BACKOFF_OFFSET + self._tries)
        self._tries += 1


def _remove_childless(lock: str) -> Steps[bool]:
    """Try to delete a lock whose counter path the server has removed. Return whether to retry the lookup.

    The lock can then be recreated in a shared epoch, whereas a roll must compete with all clients for ``/epoch``.
    """
    (result,) = (yield from send(Delete(lock))).results
    if isinstance(result, SessionLost):
        raise result
    return not isinstance(result, LockError)


def _check_locks(layout: Layout, epoch_node: Node) -> Steps[None]:
    """Raise `NamespaceDamaged` if ``/epoch`` exists but ``/locks`` does not. The two are created together."""
    locks, epoch = yield from read(Exists(layout.locks), Get(layout.epoch))
    is_same = not isinstance(epoch, NoNode) and unwrap(epoch).stat.czxid == epoch_node.stat.czxid
    if isinstance(locks, NoNode) and is_same:
        raise NamespaceDamaged(
            layout.locks, f"the node is missing. If {layout.epoch} exists, recreate the node with empty data"
        )


def _predict_epoch(layout: Layout, session: SessionView) -> Steps[tuple[Check, int, int] | None]:
    """Predict ``/epoch`` after this session's pending transactions, so that concurrent lock creations can all succeed.

    Return ``(namespace check, value, version)``, or ``None`` if the namespace was deleted. Each creation increments
    both value and version, so a wrong prediction fails the version check. Only a repair adds more to the value. A
    repair also changes the namespace node, so it fails the namespace check.
    """
    namespace, epoch = yield from read(Get(layout.namespace), Get(layout.epoch))
    if isinstance(namespace, NoNode) or isinstance(epoch, NoNode):
        return None
    found: int = unwrap(epoch).stat.version
    version = max(found, session.epoch_versions.get(layout.epoch, 0))
    issued = load_epoch(layout.epoch, unwrap(epoch).data) + version - found
    return Check(layout.namespace, unwrap(namespace).stat.version), issued, version


def _check_issued(attempt: Attempt, current: int) -> Steps[None]:
    """Raise `NamespaceDamaged` if a second read confirms that the lock's epoch is above ``/epoch``."""
    layout = attempt.layout
    before, found, after = yield from read(Get(attempt.lock_path), Get(layout.epoch), Get(attempt.lock_path))
    if any(isinstance(each, NoNode) for each in (before, found, after)):
        return
    is_same = unwrap(before).stat.czxid == unwrap(after).stat.czxid and before.data != PLACEHOLDER
    if is_same and load_epoch(layout.epoch, unwrap(found).data) < load_lock_epoch(
        attempt.lock_path, unwrap(before).data
    ):
        raise NamespaceDamaged(layout.epoch, f"it is lower than epoch {current} of {attempt.lock_path}")


def create_namespace(layout: Layout, identity: bytes, issued: int = 0) -> Steps[None]:
    """Create the namespace in one transaction, unless it exists. Raise `NamespaceDamaged` if it is incomplete.

    ``identity`` is the data of the namespace node, and ``issued`` is the initial value of ``/epoch``.
    """
    # Read the namespace node again at the end, to distinguish missing children from a concurrent deletion.
    found, locks, epoch, found_again = yield from read(
        Get(layout.namespace), Get(layout.locks), Get(layout.epoch), Get(layout.namespace)
    )
    if isinstance(found, NoNode):
        (root,) = yield from read(Get("/"))
        if isinstance(root, NoNode):
            raise MissingChroot
        for ancestor in layout.ancestors:
            (existing,) = yield from read(Get(ancestor))
            if isinstance(existing, NoNode):
                replies = yield from send(Create(ancestor))
                # The transaction below detects a race or a lost response. Other errors are raised here.
                if not isinstance(replies.results[0], Failure):
                    unwrap(replies.results[0])
        head: Create | SetData = Create(layout.namespace, identity)
    else:
        node: Node = unwrap(found)
        if not isinstance(epoch, NoNode):
            return  # another client has created the namespace
        if isinstance(found_again, NoNode) or unwrap(found_again).stat.czxid != node.stat.czxid:
            return
        if node.data or not isinstance(locks, NoNode):
            raise NamespaceDamaged(layout.epoch, "the namespace exists, but its epoch node is missing")
        head = SetData(layout.namespace, identity, node.stat.version)  # an empty node created by an administrator
    try:
        yield from send_one(Multi((head, Create(layout.epoch, str(issued).encode()), Create(layout.locks))))
    except (NodeExists, NoNode, BadVersion, NotEmpty, ConnectionLost):
        yield Backoff(0)
