"""When a term of leadership is over, for threads and tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Generic, Protocol, TypeVar

from zkfence_receivers.words import StaleToken, Stamp

from .._errors import LockLost
from .._logging import get_logger
from ._grant_base import GrantBase

_log: Final = get_logger()
_RESERVE: Final = 0.1  # of the session timeout

TICK: Final = 0.1  # seconds between two looks: no one event tells of a stop, a loss and a deadline that comes near
PAUSE: Final = 1.0  # seconds between two terms, whose work may fail at once

G = TypeVar("G", bound=GrantBase)


class Event(Protocol):
    """What tells a leadership to stop: an event of threading or asyncio, usually."""

    def is_set(self) -> bool: ...


class LeadershipBase:
    """Knows whether it was told to stop."""

    def __init__(self, until: Event | None) -> None:
        self._until = until
        self._is_stopped = False

    def stop(self) -> None:
        """End the current term and leave the election. Does not block; safe in any thread or signal handler."""
        self._is_stopped = True

    def _is_told(self) -> bool:
        return self._is_stopped or (self._until is not None and self._until.is_set())


class TermBase(Generic[G]):
    """Knows whether the work has to end."""

    def __init__(self, grant: G, is_told: Callable[[], bool]) -> None:
        self.grant: Final = grant
        self._is_told = is_told
        promised = grant._holding.session.session_timeout * _RESERVE
        self._reserve = promised + min(2 * TICK, promised)  # this is noticed a tick late, and the loss is a tick early
        self._is_over = False

    def _ends(self) -> bool:
        """Once it is over it stays so, even if ZooKeeper answers again: the work may have ended in part."""
        self._is_over = self._is_over or self._is_told() or self.grant.remaining() <= self._reserve
        return self._is_over

    def _is_loss(self, error: BaseException | None) -> bool:
        """Whether an error only reports the loss of this term's grant. Call it before the release."""
        match error:
            case BaseExceptionGroup():  # of a TaskGroup
                return all(map(self._is_loss, error.exceptions))
            case LockLost():
                # Names repeat across namespaces, so the grant must be lost too.
                lost = error.lock_name == self.grant.lock_name and not self.grant.remaining()
            case StaleToken(stamp=Stamp(holder=holder)):  # an error that Celery has rebuilt has no stamp
                lost = holder == self.grant.holder  # not the token, which another lock may have issued too
            case _:
                return False
        if lost:
            _log.warning("lost the leadership of lock %r: %s", self.grant.lock_name, error)
        return lost
