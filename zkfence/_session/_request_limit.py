"""Limit on the number of in-flight requests from the asyncio tasks of one session."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Final
from weakref import WeakKeyDictionary

from ._session import Session

# kazoo writes one byte per request to a pipe that blocks after about 270, and an event loop must never block.
LIMIT: Final = 128  # requests; no protocol batch is larger


class State(Enum):
    WAITING = auto()
    CLEARED = auto()  # capacity is assigned, but the task has not resumed yet
    TAKEN = auto()
    OVER = auto()


class Reservation:
    """A reservation of capacity for one batch."""

    __slots__ = ("requests", "state", "wake")

    def __init__(self, requests: int, wake: Callable[[], object]) -> None:
        self.requests = requests
        self.wake = wake
        self.state = State.WAITING

    @property
    def taken(self) -> bool:
        """Whether the capacity is acquired and not yet released."""
        return self.state is State.TAKEN


class RequestLimit:
    """A thread-safe limit on in-flight requests, shared by all event loops. Its methods block only briefly.

    Batches for one lock are admitted in FIFO order. Locks are served round-robin, so a contended lock cannot starve the
    others. Capacity is released when the responses arrive, not when the sending task is cancelled.
    """

    _of_session: Final[WeakKeyDictionary[Session, RequestLimit]] = WeakKeyDictionary()
    _registry: Final = threading.Lock()

    def __init__(self) -> None:
        self._changing = threading.RLock()  # reentrant: ``wake`` releases capacity if its loop is closed
        self._waiting: dict[str, deque[Reservation]] = {}  # queues by lock, in round-robin order
        self._in_use = 0
        self._cleared = 0  # admitted tasks that have not resumed yet; new requests must not overtake them
        self._is_clearing = False

    @classmethod
    def of(cls, session: Session) -> RequestLimit:
        """Return the session's limit, creating it on first use."""
        with cls._registry:
            limit = cls._of_session.get(session)
            if limit is None:
                limit = cls._of_session[session] = cls()
            return limit

    def enter(self, requests: int, wake: Callable[[], object], lock: str = "") -> Reservation:
        """Request capacity in the queue of ``lock``. If none is free, call `take` after ``wake`` fires. ``wake`` may
        run in any thread and must not block.
        """
        reservation = Reservation(requests, wake)
        with self._changing:
            if not self._waiting and not self._cleared and self._fits(reservation):
                reservation.state = State.TAKEN
                self._in_use += requests
            else:
                self._waiting.setdefault(lock, deque()).append(reservation)
                self._clear()
        return reservation

    def take(self, reservation: Reservation) -> None:
        """Acquire the reserved capacity if the reservation has been admitted."""
        with self._changing:
            if reservation.state is State.CLEARED:
                reservation.state = State.TAKEN
                self._cleared -= 1

    def leave(self, reservation: Reservation) -> None:
        """Release the capacity, or cancel a queued reservation. Idempotent."""
        with self._changing:
            if reservation.state is State.CLEARED:
                self._cleared -= 1
            if reservation.state in (State.CLEARED, State.TAKEN):
                self._in_use -= reservation.requests
            reservation.state, reservation.requests = State.OVER, 0
            self._clear()

    def _fits(self, reservation: Reservation) -> bool:
        return not self._in_use or self._in_use + reservation.requests <= LIMIT

    def _clear(self) -> None:
        if self._is_clearing:
            return
        self._is_clearing = True
        try:
            while self._waiting:
                lock, line = next(iter(self._waiting.items()))
                if not self._fits(line[0]):
                    break
                reservation = line.popleft()
                del self._waiting[lock]
                if line:
                    self._waiting[lock] = line  # move this lock to the back of the rotation
                if reservation.state is State.WAITING:
                    reservation.state = State.CLEARED
                    self._cleared += 1
                    self._in_use += reservation.requests
                    reservation.wake()
        finally:
            self._is_clearing = False
