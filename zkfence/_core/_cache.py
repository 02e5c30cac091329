"""The per-session cache of namespace and lock state, shared by all lock objects."""

from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ._seal import Seal, SealChecker

CAPACITY: Final = 4096  # the number of locks to cache; a miss costs one round trip


class SharedEpoch(NamedTuple):
    """An epoch above those of all deleted locks. It can be reused until another lock is deleted."""

    epoch: int
    deletions: tuple[int, int] | None  # from `_shared_epoch.deletions`; None prevents reuse


@dataclass(slots=True)
class Namespace:
    """A cached namespace node. Valid until its watch, ``seal``, fires."""

    seal: Seal
    id: str
    version: int
    shared: SharedEpoch | None = None
    issued: int = 0  # a lower bound for /epoch, or 0 if the last lock that was looked up did not exist
    # The version that /epoch will have once the transactions that this session has sent to open locks have succeeded,
    # or None if there is no prediction. It lets `_epochs` send another such transaction without waiting for the
    # responses to the earlier ones.
    next_version: int | None = None
    has_warned: bool = False  # whether the session has logged that half of the epochs are used


@dataclass(slots=True)
class Prediction:
    """A hint used to choose which reads to send. A wrong hint costs a round trip, but does not affect safety."""

    last: int = -1  # the session's latest sequence number
    is_alone: bool = False  # true if the session's last two sequence numbers were consecutive

    def record(self, number: int) -> None:
        self.is_alone = number == self.last + 1
        self.last = number


@dataclass(slots=True)
class CachedLock:
    """The cached state of one counter path. Check `is_sealed` after creating a node, before relying on it."""

    namespace: Namespace
    epoch: int
    older_epochs_empty: bool = False  # true once no valid contender is in, or can join, an older counter path
    prediction: Prediction = field(default_factory=Prediction)

    def is_sealed(self, session: SealChecker) -> bool:
        """Return whether the entry is still valid. Recreating or restoring the namespace invalidates it."""
        return session.is_unbroken(self.namespace.seal)


class Cache:
    """An LRU cache of lock state. It needs no mutex, because a race between threads only loses an entry."""

    def __init__(self, session: SealChecker) -> None:
        self._session = session
        self._namespaces: dict[str, Namespace] = {}
        self._locks: OrderedDict[str, CachedLock] = OrderedDict()

    def namespace(self, path: str) -> Namespace | None:
        known = self._namespaces.get(path)
        return known if known is not None and self._session.is_unbroken(known.seal) else None

    def add_namespace(self, namespace: Namespace) -> Namespace:
        """Cache the namespace, unless a concurrent acquisition already did. Return the cached entry."""
        path = namespace.seal.path
        namespace = self._namespaces[path] = self.namespace(path) or namespace
        return namespace

    def lock(self, path: str) -> CachedLock | None:
        try:
            self._locks.move_to_end(path)
            cached = self._locks[path]
        except KeyError:
            return None
        return cached if cached.is_sealed(self._session) else None

    def add_lock(self, path: str, cached: CachedLock) -> CachedLock:
        """Cache the lock, unless a concurrent acquisition already did. Return the cached entry."""
        known = self.lock(path)
        if known is not None and known.namespace is cached.namespace and known.epoch == cached.epoch:
            return known
        self._locks[path] = cached
        with suppress(KeyError):
            while len(self._locks) > CAPACITY:
                self._locks.popitem(last=False)
        return cached

    def forget_lock(self, path: str) -> None:
        self._locks.pop(path, None)
