"""Client-side computation of the time until which a session is guaranteed to be alive.

Every request renews the session (a "touch" in ZooKeeper), but the expiry is postponed only once the leader learns of
the renewal. An acknowledged write confirms this for the handshake of its connection, and for every request whose
response arrived at least `_round` seconds before the write was sent. See "The lease" in docs/internals/protocol.md.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Final, NamedTuple

from .._clock import now

__all__ = ["BEAT_SHARE", "Lease", "longest_tick", "now", "warm_up"]

_MAX_TICK: Final = 6.0
_ROUND: Final = 3.3  # seconds: half of the longest tickTime, plus a margin for a late ping from the leader
_ROUND_SHARE: Final = 0.275  # `_ROUND` as a fraction of the session timeout, which is at least two ticks
BEAT_SHARE: Final = 1 / 6
_LAG_SHARE: Final = 1 / 2  # send an early heartbeat if the last confirmed renewal is older than this fraction
_DRIFT_SHARE: Final = 0.01
# Holders are notified this many seconds before the deadline, because a thread may wake up late.
_WARNING_MARGIN: Final = 0.1
_MAX_WARNING_SHARE: Final = 0.05
_TOUCHES_PER_ROUND: Final = 8  # maximum number of session renewals recorded per `_round` interval
_ROUNDS_KEPT: Final = 8  # limits the history; discarding an old renewal can only shorten the lease


class _Touch(NamedTuple):
    sent_at: float
    responded_at: float


class Lease:
    """The lease of one session. Thread-safe.

    Times are seconds on the session's clock, and ``timeout`` is the session timeout.
    """

    def __init__(self) -> None:
        self._leader_contact_at = float("-inf")  # the leader last renewed the session no earlier than this
        self._written_at = float("-inf")
        self._touched_at = float("-inf")
        self._unproven: deque[_Touch] = deque(maxlen=_TOUCHES_PER_ROUND * _ROUNDS_KEPT)
        self._connected = _Touch(float("-inf"), float("inf"))
        self._counts_from = float("-inf")  # writes sent before this time cannot extend the lease
        self._lock = threading.Lock()

    def connected(self, disconnected_at: float, connected_at: float) -> None:
        """Record a connection whose handshake started no earlier than ``disconnected_at``."""
        with self._lock:
            self._connected = _Touch(disconnected_at, connected_at)
            self._counts_from = float("-inf")

    def touched(self, sent_at: float, responded_at: float, timeout: float) -> None:
        """Record a response to any request. It extends the lease only after a later write is acknowledged."""
        if sent_at >= self._touched_at + _round(timeout) / _TOUCHES_PER_ROUND:
            with self._lock:
                self._touched_at = sent_at
                self._unproven.append(_Touch(sent_at, responded_at))

    def proved(self, sent_at: float, responded_at: float, timeout: float) -> None:
        """Record an acknowledged quorum write and extend the lease."""
        if sent_at < self._counts_from:
            return
        self.touched(sent_at, responded_at, timeout)
        round_ = _round(timeout)
        with self._lock:
            while self._provable_at(round_) <= sent_at:
                self._leader_contact_at = max(self._leader_contact_at, self._unproven.popleft().sent_at)
            if sent_at >= self._connected.responded_at:
                self._leader_contact_at = max(self._leader_contact_at, self._connected.sent_at)
                self._counts_from = min(self._provable_at(round_), sent_at + round_ / _TOUCHES_PER_ROUND)
            self._written_at = max(self._written_at, sent_at)

    def _provable_at(self, round_: float) -> float:
        """Return the earliest send time at which a write confirms the oldest unconfirmed session renewal."""
        return self._unproven[0].responded_at + round_ if self._unproven else float("inf")

    def ends_at(self, timeout: float) -> float:
        """Return the time until which the session is guaranteed to be alive, or ``-inf`` before the first write."""
        return self._leader_contact_at + timeout * (1 - _DRIFT_SHARE)

    def warns_at(self, timeout: float) -> float:
        """Return the time, shortly before `ends_at`, at which holders are notified of the loss."""
        return self.ends_at(timeout) - min(_WARNING_MARGIN, timeout * _MAX_WARNING_SHARE)

    def beat_due_at(self, timeout: float) -> float:
        """Return the time at which the next write should be sent to renew the lease."""
        with self._lock:
            catch_up = max(self._leader_contact_at + timeout * _LAG_SHARE, self._provable_at(_round(timeout)))
            return min(self._written_at + timeout * BEAT_SHARE, catch_up)


def warm_up(timeout: float) -> float:
    """Return the seconds needed to establish a lease for a session with no recorded renewals."""
    return timeout * BEAT_SHARE / 2 + _round(timeout)


def longest_tick(timeout: float) -> float:
    """Return the longest ``tickTime``, in seconds, for which the lease is valid."""
    return min(_MAX_TICK, timeout / 2)


def _round(timeout: float) -> float:
    """Return the maximum delay in seconds until the leader learns of a session's activity on a follower."""
    return min(_ROUND, timeout * _ROUND_SHARE)
