"""Stop and loss conditions shared by blocking and asyncio leader election."""

import math
from collections.abc import Callable
from typing import Final, Protocol

from zkfence_receivers.words import StaleToken, Stamp

from .._errors import LockLost
from .._logging import get_logger
from ._grant_base import GrantBase

_log: Final = get_logger()
_GRACE_SHARE: Final = 0.1  # fraction of the session timeout, or of a shorter max_hold, left for finishing the work

POLL_INTERVAL: Final = 0.1  # seconds between checks for a stop request, a loss or an approaching deadline
TERM_DELAY: Final = 1.0  # seconds; avoids a busy loop if the work fails immediately


class Event(Protocol):
    """A stop signal, usually a `threading.Event` or an `asyncio.Event`."""

    def is_set(self) -> bool: ...


class LeadershipBase:
    def __init__(self, until: Event | None) -> None:
        self._until = until
        self._is_stopped = False

    def stop(self) -> None:
        """End the current term and leave the election. Does not block; safe in any thread or signal handler."""
        self._is_stopped = True

    def _should_stop(self) -> bool:
        return self._is_stopped or (self._until is not None and self._until.is_set())


class TermBase[G: GrantBase]:
    def __init__(self, grant: G, should_stop: Callable[[], bool]) -> None:
        self.grant: Final = grant
        self._should_stop = should_stop
        grace = min(grant._holding.session.session_timeout, grant._holding.max_hold) * _GRACE_SHARE
        self._grace_period = grace + min(2 * POLL_INTERVAL, grace)  # allow for polling and an early loss warning
        self._is_ended = False

    @property
    def is_stopped(self) -> bool:
        """Whether the leadership was stopped, as during a shutdown, so that no other term follows this one."""
        return self._should_stop()

    def _has_ended(self) -> bool:
        """Return whether the term has ended. It never resumes, because the leader may already have stopped working."""
        self._is_ended = self._is_ended or self._should_stop() or self.grant.remaining() <= self._grace_period
        return self._is_ended

    def _check_wait(self, seconds: float) -> None:
        if math.inf > seconds >= (limit := self.grant._holding.max_hold) - self._grace_period:
            _log.warning("lasts(%g) is always false, because max_hold ends each term within %g s", seconds, limit)

    def _is_loss(self, error: BaseException | None) -> bool:
        """Return whether ``error`` only reports the loss of this term's grant. Call it before the release."""
        match error:
            case BaseExceptionGroup():  # raised by a TaskGroup
                return all(map(self._is_loss, error.exceptions))
            case LockLost():
                # Another namespace may have a lock of the same name, so also check that this grant is lost.
                lost = error.lock_name == self.grant.lock_name and not self.grant.remaining()
            case StaleToken(stamp=Stamp(holder=holder)):  # an error rebuilt by Celery has no stamp
                lost = holder == self.grant.holder  # compare holders, because tokens are not unique across locks
            case _:
                return False
        if lost:
            _log.warning("lost the leadership of lock %r: %s", self.grant.lock_name, error)
        return lost
