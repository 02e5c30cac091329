"""The per-session cache of namespace and lock state, shared by all lock objects."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ._seal import Seal, SealChecker

CAPACITY: Final = 4096  # the number of locks to cache; a miss costs one round trip


class SharedEpoch(NamedTuple):
    """An epoch above those of all deleted locks. Valid while `_shared_epoch.deletions` returns ``deletions``."""

    epoch: int
    deletions: tuple[int, int] | None  # None: unknown, so the epoch cannot be reused


@dataclass(slots=True)
class Namespace:
    """A cached namespace node. Valid until its watch, ``seal``, fires."""

    seal: Seal
    id: str
    version: int
    shared: SharedEpoch | None = None
    issued: int = 0  # a lower bound of /epoch; 0 if the last lookup was for a new name


@dataclass(slots=True)
class Prediction:
    """A hint that selects which reads are sent. A wrong value costs a round trip, but never grants a lock."""

    last: int = -1  # the session's latest sequence number
    is_alone: bool = False  # whether that number directly followed the session's previous one

    @classmethod
    def for_new_lock(cls) -> Prediction:
        return cls(is_alone=True)

    def record(self, number: int) -> None:
        self.is_alone = number == self.last + 1
        self.last = number

    @property
    def expects_first(self) -> bool:
        """Whether the session has just created the lock, so that its contender will probably get number 0."""
        return self.is_alone and self.last == -1


@dataclass(slots=True)
class LockFacts:
    """Cached state of one counter path. It applies to a node only if `is_sealed` is true after the node's creation."""

    namespace: Namespace
    epoch: int
    older_epochs_empty: bool = False  # no older counter path has a contender below CEILING, and none can get one
    prediction: Prediction = field(default_factory=Prediction)

    def is_sealed(self, session: SealChecker) -> bool:
        """Return whether the entry is still valid. Recreating or restoring the namespace invalidates it."""
        return session.is_unbroken(self.namespace.seal)


class Cache:
    """An LRU cache of lock state. It needs no mutex, because a race between threads only loses an entry."""

    def __init__(self, session: SealChecker) -> None:
        self._session = session
        self._namespaces: dict[str, Namespace] = {}
        self._locks: OrderedDict[str, LockFacts] = OrderedDict()

    def namespace(self, path: str) -> Namespace | None:
        known = self._namespaces.get(path)
        return known if known is not None and self._session.is_unbroken(known.seal) else None

    def add_namespace(self, namespace: Namespace) -> Namespace:
        """Cache the namespace and return the entry to use, which a concurrent acquisition may have added."""
        path = namespace.seal.path
        namespace = self._namespaces[path] = self.namespace(path) or namespace
        return namespace

    def lock(self, path: str) -> LockFacts | None:
        try:
            self._locks.move_to_end(path)
            facts = self._locks[path]
        except KeyError:
            return None
        return facts if facts.is_sealed(self._session) else None

    def add_lock(self, path: str, facts: LockFacts) -> LockFacts:
        """Cache the lock and return the entry to use, which a concurrent acquisition may have added."""
        known = self.lock(path)
        if known is not None and known.namespace is facts.namespace and known.epoch == facts.epoch:
            return known
        self._locks[path] = facts
        with suppress(KeyError):
            while len(self._locks) > CAPACITY:
                self._locks.popitem(last=False)
        return facts

    def forget_lock(self, path: str) -> None:
        self._locks.pop(path, None)
