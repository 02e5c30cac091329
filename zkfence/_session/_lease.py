"""Client-side computation of the time until which a session is guaranteed to be alive.

Every request renews the session (a "touch" in ZooKeeper), but the expiry is postponed only once the leader learns of
the renewal. An acknowledged write confirms this for the handshake of its connection, and for every request whose
response arrived at least `_report_delay` seconds before the write was sent (docs/internals/protocol.md, "The lease").
"""

import threading
from collections import deque
from typing import Final, NamedTuple

from .._clock import now

__all__ = ["BEAT_SHARE", "Lease", "longest_tick", "now", "warm_up"]

_MAX_TICK: Final = 6.0
_REPORT_DELAY: Final = 3.3  # seconds: half of the longest tickTime, plus a margin for a late ping from the leader
_REPORT_DELAY_SHARE: Final = 0.275  # `_REPORT_DELAY` as a fraction of the session timeout, which is at least two ticks
BEAT_SHARE: Final = 1 / 6
_LAG_SHARE: Final = 1 / 2  # send an early heartbeat if the last confirmed renewal is older than this fraction
_DRIFT_SHARE: Final = 0.01
# Holders are notified this many seconds before the deadline, because a thread may wake up late.
_WARNING_MARGIN: Final = 0.1
_MAX_WARNING_SHARE: Final = 0.05
_RENEWALS_PER_DELAY: Final = 8  # maximum number of session renewals recorded per `_report_delay` interval
_DELAYS_KEPT: Final = 8  # limits the history; discarding an old renewal can only shorten the lease


class _Renewal(NamedTuple):
    sent_at: float
    responded_at: float


class Lease:
    """The lease of one session. Thread-safe.

    Times are seconds on the session's clock, and ``timeout`` is the session timeout.
    """

    def __init__(self) -> None:
        self._leader_contact_at = float("-inf")  # the leader last renewed the session no earlier than this
        self._written_at = float("-inf")
        self._renewed_at = float("-inf")
        self._unconfirmed: deque[_Renewal] = deque(maxlen=_RENEWALS_PER_DELAY * _DELAYS_KEPT)
        self._connected = _Renewal(float("-inf"), float("inf"))
        self._counts_from = float("-inf")  # writes sent before this time cannot extend the lease
        self._lock = threading.Lock()

    def connected(self, disconnected_at: float, connected_at: float) -> None:
        """Record a connection whose handshake started no earlier than ``disconnected_at``."""
        with self._lock:
            self._connected = _Renewal(disconnected_at, connected_at)
            self._counts_from = float("-inf")

    def record_renewal(self, sent_at: float, responded_at: float, timeout: float) -> None:
        """Record a response to any request. It extends the lease only after a later write is acknowledged."""
        if sent_at >= self._renewed_at + _report_delay(timeout) / _RENEWALS_PER_DELAY:
            with self._lock:
                self._renewed_at = sent_at
                self._unconfirmed.append(_Renewal(sent_at, responded_at))

    def record_write(self, sent_at: float, responded_at: float, timeout: float) -> None:
        """Record an acknowledged quorum write and extend the lease."""
        if sent_at < self._counts_from:
            return
        self.record_renewal(sent_at, responded_at, timeout)
        delay = _report_delay(timeout)
        with self._lock:
            while self._confirmable_at(delay) <= sent_at:
                self._leader_contact_at = max(self._leader_contact_at, self._unconfirmed.popleft().sent_at)
            if sent_at >= self._connected.responded_at:
                self._leader_contact_at = max(self._leader_contact_at, self._connected.sent_at)
                self._counts_from = min(self._confirmable_at(delay), sent_at + delay / _RENEWALS_PER_DELAY)
            self._written_at = max(self._written_at, sent_at)

    def _confirmable_at(self, delay: float) -> float:
        """Return the earliest send time at which a write confirms the oldest unconfirmed session renewal."""
        return self._unconfirmed[0].responded_at + delay if self._unconfirmed else float("inf")

    def ends_at(self, timeout: float) -> float:
        """Return the time until which the session is guaranteed to be alive, or ``-inf`` before the first write."""
        return self._leader_contact_at + timeout * (1 - _DRIFT_SHARE)

    def warns_at(self, timeout: float) -> float:
        """Return the time, shortly before `ends_at`, at which holders are notified of the loss."""
        return self.ends_at(timeout) - min(_WARNING_MARGIN, timeout * _MAX_WARNING_SHARE)

    def heartbeat_due_at(self, timeout: float) -> float:
        """Return the time at which the next write should be sent to renew the lease."""
        with self._lock:
            catch_up = max(self._leader_contact_at + timeout * _LAG_SHARE, self._confirmable_at(_report_delay(timeout)))
            return min(self._written_at + timeout * BEAT_SHARE, catch_up)


def warm_up(timeout: float) -> float:
    """Return the seconds needed to establish a lease for a session with no recorded renewals."""
    return timeout * BEAT_SHARE / 2 + _report_delay(timeout)


def longest_tick(timeout: float) -> float:
    """Return the longest ``tickTime``, in seconds, for which the lease is valid."""
    return min(_MAX_TICK, timeout / 2)


def _report_delay(timeout: float) -> float:
    """Return the maximum delay in seconds until the leader learns of a session's activity on a follower."""
    return min(_REPORT_DELAY, timeout * _REPORT_DELAY_SHARE)
