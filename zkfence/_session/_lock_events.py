"""Events and log records for the lifecycle of an acquisition and its grant."""

import time
from collections.abc import Callable
from typing import Final

from zkfence_receivers._shared import _listeners
from zkfence_receivers.events import GaveUp, Granted, LockEvent, Lost, Released, Waiting
from zkfence_receivers.words import Token

from .._logging import get_logger
from ._lease import now

_log: Final = get_logger()
_SLOW_WAIT: Final = 5.0  # seconds; longer waits are logged


class LockEvents:
    """The event emitter of one acquisition. Created only if a listener or INFO logging is enabled."""

    __slots__ = ("_holder", "_lock", "_since", "_token")

    def __init__(self, lock: str, holder: str) -> None:
        self._lock = lock
        self._holder = holder
        self._since = now()
        self._token: Token | None = None
        self._emit(Waiting)

    def granted(self, token: Token) -> None:
        seconds = self._lap()
        self._token = token
        self._emit(Granted, token, seconds)
        if seconds > _SLOW_WAIT:
            _log.info("lock %r, token %s was granted after %.0f s", self._lock, token.dotted, seconds)

    def gave_up(self, error: BaseException | None) -> None:
        self._emit(GaveUp, self._lap(), error and type(error))

    def released(self) -> None:
        self._emit(Released, self._token, self._lap())

    def lost(self, reason: str) -> None:
        self._emit(Lost, self._token, self._lap(), reason)

    def _lap(self) -> float:
        """Return the seconds since the last event, and restart the timer."""
        before, self._since = self._since, now()
        return self._since - before

    def _emit(self, event: Callable[..., LockEvent], *fields: object) -> None:
        if _listeners.listeners:
            _listeners.emit(event(time.time(), self._lock, self._holder, *fields))
