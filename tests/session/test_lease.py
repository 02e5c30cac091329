"""Tests that a `Lease` never outlasts its session, using a model of how the leader tracks session activity."""

import bisect
import math
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zkfence._core._queue import is_session_confirmed
from zkfence._session._lease import Lease

TICK = 6.0  # seconds; the longest supported tickTime, twice ZooKeeper's default


@dataclass
class Leader:
    """Model of the leader and of the client's server, which is either the leader or a follower.

    Every half tick, the leader polls the follower for the sessions that were active since the previous poll. Forwarded
    requests reach the leader after any earlier report.
    """

    timeout: float
    first_poll: float = 0.0
    tick: float | None = None  # default: the longest tick that allows this timeout
    is_follower: bool = True
    arrivals: list[float] = field(default_factory=list)
    connected_at: float = float("-inf")  # connections reach the leader immediately

    def next_poll(self, moment: float) -> float:
        """Return the time of the leader's first poll at or after ``moment``."""
        half = (self.tick or min(TICK, self.timeout / 2)) / 2
        return self.first_poll + math.ceil((moment - self.first_poll) / half) * half

    def last_activity(self, cut_at: float) -> float:
        """Return when the leader last saw client activity, if the follower is partitioned from ``cut_at`` on."""
        reported = [
            self.next_poll(arrival) if self.is_follower else arrival for arrival in self.arrivals if arrival <= cut_at
        ]
        return max((moment for moment in reported if moment <= cut_at), default=self.connected_at)

    def session_ends_at(self, cut_at: float) -> float:
        """Return the earliest time at which the leader may expire the session, ignoring rounding up to a tick."""
        return self.last_activity(cut_at) + self.timeout


@dataclass(frozen=True)
class Request:
    """Timing of one request in seconds: the preceding pause, the request latency and the response latency."""

    pause: float
    out: float
    back: float
    is_write: bool = True


def durations(longest: float) -> st.SearchStrategy[float]:
    return st.one_of(st.just(0.0), st.floats(0, longest, allow_subnormal=False))


timeouts = st.sampled_from([4.0, 6.0, 10.0, 12.0, 30.0])
requests = st.builds(Request, durations(12.0), durations(3.0), durations(3.0), st.booleans())


def simulate(lease: Lease, leader: Leader, timeline: list[Request]) -> list[tuple[float, float]]:
    """Simulate the requests, and return the arrival time and response time of each write."""
    clock, written = 0.0, []
    for request in timeline:
        sent_at = clock + request.pause
        arrived_at = sent_at + request.out
        answered_at = clock = arrived_at + request.back
        bisect.insort(leader.arrivals, arrived_at)
        if request.is_write:
            lease.record_write(sent_at, answered_at, leader.timeout)
            written.append((arrived_at, answered_at))
        else:
            lease.record_renewal(sent_at, answered_at, leader.timeout)
    return written


@given(timeouts, st.floats(-TICK, 0), st.booleans(), st.lists(requests, min_size=1, max_size=12))
def test_lease_ends_before_session_if_partitioned_after_last_write(
    timeout: float, first_poll: float, is_follower: bool, timeline: list[Request]
) -> None:
    """The property holds for arbitrary process pauses and message delays."""
    lease, leader = Lease(), Leader(timeout, first_poll, is_follower=is_follower)
    written = simulate(lease, leader, timeline)
    for arrived_at, _ in written[-1:]:
        assert lease.ends_at(timeout) <= leader.session_ends_at(arrived_at)


@given(
    st.floats(0.4, 4.0), st.floats(0, 1), st.floats(0.01, 0.5),
    st.lists(st.builds(Request, durations(1.0), durations(0.3), durations(0.3)), min_size=1, max_size=20),
)  # fmt: skip
def test_lease_is_safe_for_short_sessions_and_ticks(
    timeout: float, first: float, ticks: float, timeline: list[Request]
) -> None:
    tick = timeout * ticks
    lease, leader = Lease(), Leader(timeout, -first * tick, tick)
    for arrived_at, _ in simulate(lease, leader, timeline)[-1:]:
        assert lease.ends_at(timeout) <= leader.session_ends_at(arrived_at)


@given(timeouts, st.floats(0, 100))
def test_first_write_after_idle_period_starts_lease_from_earlier_ping(timeout, idle):
    lease, interval = Lease(), timeout / 6 * 1.1
    lease.connected(0.0, 0.0)
    for ping in range(int(idle / interval) + 1):
        lease.record_renewal(ping * interval, ping * interval, timeout)
    assert lease.ends_at(timeout) == -math.inf, "a server without a leader responds to pings, too"
    clock = idle
    for _ in range(10):
        lease.record_write(clock, clock, timeout)
        clock = lease.heartbeat_due_at(timeout)
        assert lease.ends_at(timeout) - clock > 0.48 * timeout


def test_gap_between_pings_shortens_next_lease():
    lease = Lease()
    lease.record_renewal(0.0, 0.0, 10.0)
    lease.record_renewal(9.0, 9.0, 10.0)
    lease.record_write(9.1, 9.1, 10.0)
    assert lease.ends_at(10.0) == pytest.approx(9.9)


@given(timeouts, st.floats(0, 1))
@example(10.0, 0.72)
def test_lease_of_new_grant_leaves_time_for_heartbeats(timeout, pause):
    lease, clock = Lease(), pause * timeout
    lease.connected(0.0, 0.0)
    lease.record_write(clock, clock, timeout)
    if is_session_confirmed(SimpleNamespace(remaining=lambda: lease.ends_at(timeout) - clock, session_timeout=timeout)):
        for _ in range(5):
            clock = lease.heartbeat_due_at(timeout)
            assert clock < lease.warns_at(timeout)
            lease.record_write(clock, clock, timeout)


def test_lease_is_not_renewed_immediately_after_long_pause() -> None:
    lease = Lease()
    for moment in (0.0, 1.5, 3.0):
        lease.record_write(moment, moment + 0.01, 10.0)
    lease.record_write(14.0, 14.01, 10.0)
    assert lease.ends_at(10.0) < 14.0, "the response proves that the session is alive, but not for how long"
    lease.record_write(14.5, 14.51, 10.0)
    assert lease.ends_at(10.0) < 14.0, "the leader may not have polled in between"
    lease.record_write(16.8, 16.81, 10.0)
    assert lease.ends_at(10.0) == pytest.approx(14.0 + 9.9)


def test_interval_between_writes_excludes_response_latency() -> None:
    """Both writes may have reached the follower between the same two polls by the leader."""
    lease = Lease()
    lease.record_write(0.0, 1.0, 10.0)
    lease.record_write(3.0, 3.0, 10.0)
    assert lease.ends_at(10.0) < 0
    lease.record_write(3.8, 3.8, 10.0)
    assert lease.ends_at(10.0) == pytest.approx(9.9)


@given(timeouts, durations(30.0), durations(5.0), durations(5.0), st.lists(requests, min_size=1, max_size=4))
def test_lease_starts_at_connect_once_confirmed_by_write(
    timeout: float, apart: float, out: float, back: float, timeline: list[Request]
) -> None:
    """The connection counts only after a later write confirms that the leader knows about it."""
    lease = Lease()
    leader = Leader(timeout, connected_at=apart + out)
    lease.connected(apart, apart + out + back)
    assert lease.ends_at(timeout) < 0
    first, *others = timeline
    timeline = [Request(first.pause + apart + out + back, first.out, first.back, first.is_write), *others]
    written = simulate(lease, leader, timeline)
    if written:
        assert apart + timeout * 0.99 <= lease.ends_at(timeout) <= leader.session_ends_at(written[-1][0])


def test_write_sent_before_connect_does_not_confirm_connection() -> None:
    lease = Lease()
    lease.connected(5.0, 6.0)
    lease.record_write(5.5, 6.5, 10.0)
    assert lease.ends_at(10.0) < 0


@pytest.mark.parametrize(("timeout", "tick"), [(30.0, 6.0), (12.0, 6.0), (6.0, 3.0), (0.4, 0.2)])
def test_two_writes_within_one_leader_poll_do_not_start_lease(timeout: float, tick: float) -> None:
    lease, leader = Lease(), Leader(timeout, first_poll=-0.01 * tick, tick=tick)
    leader.arrivals += [0.0, 0.48 * tick]
    lease.record_write(0.0, 0.0, timeout)
    lease.record_write(0.48 * tick, 0.48 * tick, timeout)
    assert leader.last_activity(0.48 * tick) < 0
    assert lease.ends_at(timeout) < 0
    lease.record_write(0.6 * tick, 0.6 * tick, timeout)
    assert lease.ends_at(timeout) == pytest.approx(timeout * 0.99)


def test_no_lease_before_first_write() -> None:
    assert Lease().ends_at(10.0) == float("-inf")
    assert Lease().heartbeat_due_at(10.0) == float("-inf")


@pytest.mark.parametrize("timeout", [0.4, 1.0, 4.0, 6.0, 10.0, 60.0])
def test_timely_heartbeats_keep_wide_lease_margin(timeout: float) -> None:
    lease, clock, left = Lease(), 0.0, []
    lease.connected(0.0, 0.0)
    for _ in range(50):
        lease.record_write(clock, clock, timeout)
        due = lease.heartbeat_due_at(timeout)
        assert clock < due <= clock + timeout / 6
        left.append((lease.ends_at(timeout) - due) / timeout)
        clock = due
    assert left[0] > 0.2
    assert min(left[5:]) > 0.45
    assert clock > 45 * timeout / 6, "no unnecessary heartbeats are sent"


def test_memory_is_bounded_under_many_writes() -> None:
    lease = Lease()
    for number in range(10_000):
        lease.record_write(number / 1000, number / 1000, 10.0)
    assert len(lease._unconfirmed) < 10
    assert lease.ends_at(10.0) > 9.999 - 3.5 + 9.9


@given(st.lists(st.tuples(st.floats(0, 20), durations(1.0)), min_size=1, max_size=8))
def test_out_of_order_responses_never_shorten_lease(writes: list[tuple[float, float]]) -> None:
    lease = Lease()
    ends = []
    for sent_at, taken in writes:
        lease.record_write(sent_at, sent_at + taken, 10.0)
        ends.append(lease.ends_at(10.0))
    assert ends == sorted(ends)


def test_first_write_after_reconnect_extends_lease_immediately() -> None:
    """Without a reconnect, a write this close to the previous one would not extend the lease."""
    lease = Lease()
    lease.connected(5.0, 5.0)
    lease.record_write(10.0, 10.1, 10.0)
    before = lease.ends_at(10.0)
    lease.record_write(10.2, 10.3, 10.0)
    assert lease.ends_at(10.0) == before
    lease.connected(10.3, 10.31)
    lease.record_write(10.32, 10.4, 10.0)
    assert lease.ends_at(10.0) == pytest.approx(10.3 + 9.9)
