"""What a session knows about its namespaces and locks. Lock objects keep none of it."""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ._seal import Seal, SealChecker

CAPACITY: Final = 4096  # lock names; a miss costs one round trip


class SharedEpoch(NamedTuple):
    """An epoch above those of all deleted locks, as long as `_shared_epoch.deletions` has this value."""

    epoch: int
    deletions: tuple[int, int] | None  # None: unknown, so the epoch cannot be reused


@dataclass(slots=True)
class Namespace:
    """A namespace node as it was read. Valid while the seal is unbroken."""

    seal: Seal
    id: str
    version: int
    shared: SharedEpoch | None = None
    issued: int = 0  # a lower bound of /epoch; 0 if the last lookup was for a new name


@dataclass(slots=True)
class Prediction:
    """Selects which reads are sent. A wrong value costs a round trip and never grants a lock."""

    last: int = -1  # the session's latest sequence number
    is_alone: bool = False  # no other client took a number just before that one

    @classmethod
    def for_new_lock(cls) -> Prediction:
        return cls(is_alone=True)

    def record(self, number: int) -> None:
        self.is_alone = number == self.last + 1
        self.last = number

    @property
    def expects_first(self) -> bool:
        """The session has just opened the lock, so its contender will probably get number 0."""
        return self.is_alone and self.last == -1


@dataclass(slots=True)
class LockFacts:
    """Facts about one counter path that grants depend on. They apply to a node if `is_sealed` after its creation."""

    namespace: Namespace
    epoch: int
    older_epochs_empty: bool = False  # no older counter path has a contender below CEILING, and none can get one
    prediction: Prediction = field(default_factory=Prediction)

    def is_sealed(self, session: SealChecker) -> bool:
        """Paths are reused only in a recreated or restored namespace, and both break the seal."""
        return session.is_unbroken(self.namespace.seal)


class Cache:
    """Keeps the most recently used locks. Needs no mutex: a race between threads only loses an entry."""

    def __init__(self, session: SealChecker) -> None:
        self._session = session
        self._namespaces: dict[str, Namespace] = {}
        self._locks: OrderedDict[str, LockFacts] = OrderedDict()

    def namespace(self, path: str) -> Namespace | None:
        known = self._namespaces.get(path)
        return known if known is not None and self._session.is_unbroken(known.seal) else None

    def add_namespace(self, namespace: Namespace) -> Namespace:
        """Returns the entry to use, which a concurrent acquisition may have added."""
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
        """Returns the entry to use, which a concurrent acquisition may have added."""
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
