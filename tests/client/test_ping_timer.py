"""Tests for `PingTimer`: ping scheduling and detection of unresponsive servers."""

import pytest

from zkfence._client._connection import PingTimer


def timer() -> PingTimer:
    return PingTimer(read_timeout=6.0, now=100.0)


def test_ping_is_due_after_quarter_of_read_timeout() -> None:
    quiet = timer()
    assert 101.5 <= quiet.due <= 101.7
    quiet.sent(101.0)
    quiet.received(101.1, has_pending=False)
    assert 102.5 <= quiet.due <= 102.7
    assert not quiet.timed_out(1000.0)  # no response is outstanding


def test_ping_times_out_after_half_of_read_timeout() -> None:
    quiet = timer()
    quiet.sent(103.0, ping=True)
    assert not quiet.timed_out(105.5)
    assert quiet.due <= 106.0
    assert quiet.timed_out(106.0)


def test_any_data_cancels_ping_timeout() -> None:
    quiet = timer()
    quiet.sent(103.0, ping=True)
    quiet.received(105.0, has_pending=True)
    assert not quiet.timed_out(106.0)


def test_new_requests_do_not_extend_read_timeout() -> None:
    busy = timer()
    for tenth in range(1000, 1060):
        busy.sent(tenth / 10)
        assert not busy.timed_out(tenth / 10)
    assert busy.due == pytest.approx(106.0)
    assert busy.timed_out(106.0)


def test_client_pause_does_not_count_as_server_timeout() -> None:
    late = timer()
    late.sent(5000.0, ping=True)
    assert not late.timed_out(5002.0)


def test_ping_interval_has_lower_bound_for_short_sessions() -> None:
    assert all(PingTimer(read_timeout=0.2, now=0.0).due >= 0.05 for _ in range(100))
