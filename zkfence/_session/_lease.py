"""Lease: until when a session is certain to be alive, as far as its client can know.

Every request *touches* the session at the server that receives it, but only touches that reach the leader postpone the
expiry. An acknowledged write proves that two kinds did: the handshake of its connection, and any request whose response
arrived at least one *round* before the write was sent. See "The lease" in docs/internals/protocol.md for the argument.
"""

from __future__ import annotations

import threading
from collections import deque
from typing import Final, NamedTuple

from .._clock import now

__all__ = ["BEAT_SHARE", "Lease", "longest_tick", "now", "warm_up"]

_LONGEST_TICK: Final = 6.0
_ROUND: Final = 3.3  # seconds: half of the longest tickTime, and a leader that asks a bit late
_ROUND_SHARE: Final = 0.275  # of the session timeout, which is two ticks at least: the same
BEAT_SHARE: Final = 1 / 6
_LAG_SHARE: Final = 1 / 2  # the age that the proven touch reaches between regular beats
_DRIFT_SHARE: Final = 0.01
# A thread may wake up late, and no holder is to be told too late.
_EARLY: Final = 0.1  # seconds
_MOST_EARLY_SHARE: Final = 0.05
_GRAIN: Final = 8  # touches that are remembered per round
_ROUNDS_KEPT: Final = 8  # forgetting a touch can only shorten the lease


class _Touch(NamedTuple):
    sent_at: float
    answered_at: float


class Lease:
    """The lease of one session. Times are moments of the session's clock, in seconds; timeouts are the session's.

    Threads may share it.
    """

    def __init__(self) -> None:
        self._heard = float("-inf")  # the leader has heard of the client at this moment, or later
        self._written_at = float("-inf")
        self._touched_at = float("-inf")
        self._unproven: deque[_Touch] = deque(maxlen=_GRAIN * _ROUNDS_KEPT)
        self._connected = _Touch(float("-inf"), float("inf"))
        self._counts_from = float("-inf")  # a write that was sent earlier proves nothing more
        self._changing = threading.Lock()

    def connected(self, apart_at: float, connected_at: float) -> None:
        """There is a connection since ``connected_at``, which the client had not begun to make at ``apart_at``."""
        with self._changing:
            self._connected = _Touch(apart_at, connected_at)
            self._counts_from = float("-inf")

    def touched(self, sent_at: float, answered_at: float, timeout: float) -> None:
        """A server responded to a request of any kind. That extends the lease only after a later write."""
        if sent_at >= self._touched_at + _round(timeout) / _GRAIN:
            with self._changing:
                self._touched_at = sent_at
                self._unproven.append(_Touch(sent_at, answered_at))

    def proved(self, sent_at: float, answered_at: float, timeout: float) -> None:
        """A quorum write was acknowledged."""
        if sent_at < self._counts_from:
            return
        self.touched(sent_at, answered_at, timeout)
        round_ = _round(timeout)
        with self._changing:
            while self._provable_at(round_) <= sent_at:
                self._heard = max(self._heard, self._unproven.popleft().sent_at)
            if sent_at >= self._connected.answered_at:
                self._heard = max(self._heard, self._connected.sent_at)
                self._counts_from = min(self._provable_at(round_), sent_at + round_ / _GRAIN)
            self._written_at = max(self._written_at, sent_at)

    def _provable_at(self, round_: float) -> float:
        """From when on a write proves the oldest unproven touch."""
        return self._unproven[0].answered_at + round_ if self._unproven else float("inf")

    def ends_at(self, timeout: float) -> float:
        """The moment until which the session lives, if nothing more is heard; ``-inf`` before the first proof."""
        return self._heard + timeout * (1 - _DRIFT_SHARE)

    def warns_at(self, timeout: float) -> float:
        """When those who hold are told that it runs out: a little early."""
        return self.ends_at(timeout) - min(_EARLY, timeout * _MOST_EARLY_SHARE)

    def beat_due_at(self, timeout: float) -> float:
        """When the next write should be sent, for a lease that does not run short."""
        with self._changing:
            catch_up = max(self._heard + timeout * _LAG_SHARE, self._provable_at(_round(timeout)))
            return min(self._written_at + timeout * BEAT_SHARE, catch_up)


def warm_up(timeout: float) -> float:
    """How long a session with an unknown history needs until a write can prove it: a first touch, then a round."""
    return timeout * BEAT_SHARE / 2 + _round(timeout)


def longest_tick(timeout: float) -> float:
    """The longest ``tickTime`` for which the lease is valid, in seconds."""
    return min(_LONGEST_TICK, timeout / 2)


def _round(timeout: float) -> float:
    """How long it takes at most until the leader has heard who was active."""
    return min(_ROUND, timeout * _ROUND_SHARE)
