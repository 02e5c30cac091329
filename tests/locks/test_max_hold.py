"""Tests for ``max_hold`` on the blocking ZooKeeper locks."""

import gc
import itertools
import math
import sys
import threading
import weakref
from datetime import timedelta
from functools import partial

import pytest

import zkfence
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedLocks, FencedReadLock, FencedSemaphore, Leadership, LockLost
from zkfence._core._release import leave, leave_all
from zkfence._session import _driver
from zkfence._session._holding import Holding, lose
from zkfence._session._session import Session
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import MemoryReceiver, StaleToken

HOUR = 3600
KINDS = {
    "exclusive": FencedLock,
    "reader": FencedReadLock,
    "temporary": partial(FencedLock, temporary=True),
    "semaphore": partial(FencedSemaphore, permits=1),
}


@pytest.fixture
def limited(zk, zkfence_namespace):
    """Return a factory for locks that have the same name as `lock` and `other`."""
    return lambda max_hold, kind=FencedLock, **options: kind(
        zk, "a", namespace=zkfence_namespace, max_hold=max_hold, **options
    )


@pytest.fixture
def skip_ahead(zk, monkeypatch):
    """Return a function that advances the client's clock without waking its heartbeat. The lease allows 10 s."""
    session = Session.of(zk)

    def skip(seconds):
        now = session.now
        monkeypatch.setattr(session, "now", lambda: now() + seconds)

    return skip


@pytest.mark.parametrize("kind", KINDS)
def test_hung_holder_is_notified_and_gives_way(limited, other_zk, zkfence_namespace, kind):
    rival = KINDS["exclusive" if kind == "reader" else kind](other_zk, "a", namespace=zkfence_namespace)
    with limited("50ms", KINDS[kind]) as grant:
        lost = grant.lost
        with rival.acquire(timeout=TIMEOUT) as successor:
            assert lost.is_set()
            with pytest.raises(LockLost, match=r"longer than max_hold \(0.05 s\)"):
                grant.check()
            grant.release()
            assert [each.holder for each in rival.contenders()] == [successor.holder]


def test_grant_ends_at_the_limit_before_the_heartbeat_notices(limited, other, skip_ahead):
    store = MemoryReceiver()
    with pytest.raises(LockLost, match="max_hold"), limited(8, raise_if_lost=True) as grant:  # noqa: PT012
        handle, delegate = store.claim("report", grant), grant.delegate()
        assert 0 < grant.remaining() <= 8
        skip_ahead(8)
        assert grant.remaining() == 0
        for call in (partial(handle.write, b"late"), grant.delegate, grant.downgrade):
            with pytest.raises(LockLost, match="max_hold"):
                call()
    with other as successor:
        assert store.claim("report", successor).read() is None
    with pytest.raises(StaleToken):
        store.claim("report", delegate)


def test_limit_of_a_released_grant_has_no_effect(limited, lock, zk, zkfence_namespace, skip_ahead):
    with limited(8) as quick:
        lost = quick.lost
    with lock as later:
        skip_ahead(8)
        with FencedLock(zk, "b", namespace=zkfence_namespace, max_hold=0.001) as last:
            assert last.lost.wait(TIMEOUT)
        later.check()
    assert not lost.is_set()


def test_short_limit_does_not_wait_for_the_next_heartbeat():
    with (
        MemoryZooKeeper() as server,
        zkfence.connect(server.hosts, session_timeout=HOUR) as zk,
        FencedLock(zk, "long", max_hold=HOUR) as long,
    ):
        for _ in range(3):  # only a client's first grants wake the heartbeat anyway
            with FencedLock(zk, "short", max_hold=0.05) as short:
                assert short.lost.wait(TIMEOUT)
        long.check()


def test_lock_is_not_freed_while_another_thread_is_notifying_the_holder(limited, other, zk, skip_ahead):
    session, is_free = Session.of(zk), []

    def slow_listener():
        session.held_locks.end_overdue()  # as the heartbeat would
        done = threading.Event()
        session.run_in_background(done.set)
        assert done.wait(TIMEOUT)
        is_free.append(other.holder() is None)

    with limited(8) as grant:
        grant._holding.add_loss_listener(slow_listener)
        lost = grant.lost
        skip_ahead(8)
        with pytest.raises(LockLost):
            grant.check()
        session.wake_heartbeat()
        with other.acquire(timeout=TIMEOUT):
            assert lost.is_set()
    assert is_free == [False]


def test_lock_whose_lease_expired_is_freed_if_the_session_survives(limited, other, zk, skip_ahead):
    session = Session.of(zk)
    with limited(HOUR) as grant:
        lose([grant._holding], Holding.lease_expired)
        skip_ahead(HOUR / 2)  # long enough for an idle heartbeat to exit
        skipped_to = session.now()
        session.wake_heartbeat()
        eventually(lambda: session._heartbeat._expected_at > skipped_to, "the heartbeat has read the clock")
        assert other.try_acquire() is None
        skip_ahead(HOUR / 2)
        session.wake_heartbeat()
        other.acquire(timeout=TIMEOUT).release()


def test_reentrant_acquisition_keeps_the_first_limit(limited, zk, zkfence_namespace, skip_ahead):
    both = FencedLocks(zk, ["a", "b"], namespace=zkfence_namespace, reentrant=True, max_hold=HOUR)
    with limited(8, reentrant=True) as outer, limited(HOUR, reentrant=True) as inner, both as grants:
        assert inner.token == grants["a"].token == outer.token
        skip_ahead(8)
        with limited(None, reentrant=True) as again:
            assert again.token > outer.token
        assert [each.lost.is_set() for each in (outer, inner, *grants.values())] == [True, True, True, False]


def test_downgrade_keeps_the_limit(limited, other, zk, skip_ahead):
    with limited(8) as grant, grant.downgrade() as reader:
        lost = reader.lost
        skip_ahead(8)
        Session.of(zk).wake_heartbeat()
        with other.acquire(timeout=TIMEOUT):
            assert lost.is_set()


def test_lock_set_counts_from_its_last_lock(zk, other_zk, zkfence_namespace, in_background, skip_ahead):
    first, second = (FencedLock(other_zk, name, namespace=zkfence_namespace) for name in "ab")
    with second:
        waiting = in_background(FencedLocks(zk, ["a", "b"], namespace=zkfence_namespace, max_hold=6).acquire)
        eventually(lambda: len(second.contenders()) == 2, "the set waits for its second lock")
        token = first.holder().token
        skip_ahead(6)
    with waiting.result() as grants:
        assert grants["a"].token == token
        grants.check()
        skip_ahead(6)
        Session.of(zk).wake_heartbeat()
        with first.acquire(timeout=TIMEOUT), second.acquire(timeout=TIMEOUT):
            assert all(grant.lost.is_set() for grant in grants.values())


def test_term_with_a_short_limit_lasts_and_ends_before_the_loss(limited, zk, monkeypatch):
    session = Session.of(zk)
    now = [session.now()]
    for term in Leadership(limited(3)):  # a tenth of the session timeout
        with term as grant:
            monkeypatch.setattr(session, "now", lambda: now[0])
            assert term.lasts()
            now[0] += grant.remaining() - 0.3
            assert not term.lasts()
            grant.check()
            monkeypatch.undo()
        break


def test_limits_need_no_threads_and_end_with_the_release(limited, zk, zkfence_namespace):
    limited(HOUR).acquire().release()
    threads = threading.active_count()
    grants = [FencedLock(zk, f"job-{n}", namespace=zkfence_namespace, max_hold=HOUR).acquire() for n in range(20)]
    assert threading.active_count() < threads + 10
    holdings = [weakref.ref(grant._holding) for grant in grants]
    while grants:
        grants.pop().release()
    eventually(lambda: gc.collect() is None or not any(each() for each in holdings), "the locks are forgotten")


def test_dropped_grant_is_freed_at_its_limit(limited, other, zk, skip_ahead):
    with pytest.warns(ResourceWarning, match="until its max_hold ends"):
        limited(HOUR).acquire()
    skip_ahead(HOUR)
    Session.of(zk).wake_heartbeat()
    other.acquire(timeout=TIMEOUT).release()


def test_closing_the_client_ends_the_heartbeat_despite_a_limit(limited, zk):
    with limited(HOUR):
        zk.stop()
        eventually(lambda: not Session.of(zk)._heartbeat._is_running, "the heartbeat exits")


@pytest.mark.parametrize("value", [None, math.inf, 1e300, 600, "10m", timedelta(minutes=10)])
def test_long_or_absent_limit_is_accepted(limited, value):
    with limited(value) as grant:
        grant.check()


@pytest.mark.parametrize("value", [0, "0s", timedelta(0), -1, math.nan, True, False, "", "soon"])
def test_invalid_limit_is_refused(zk, value):
    for create in (FencedLock, KINDS["semaphore"], zkfence.aio.FencedLock):
        with pytest.raises(ValueError, match="max_hold must be a positive number"):
            create(zk, "a", max_hold=value)
    with pytest.raises(ValueError, match="max_hold must be a positive number"):
        FencedLocks(zk, ["a"], max_hold=value)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [leave, lambda attempt, session: leave_all([attempt], session)], ids=["one", "batch"])
@pytest.mark.parametrize("is_verified", [True, False])
def test_release_and_limit_can_delete_the_node_concurrently(limited, zk, monkeypatch, steps, is_verified):
    """A holder that reacts to the loss releases during the heartbeat's deletion. Either may finish at any point."""
    session = Session.of(zk)
    monkeypatch.setattr(session, "is_awaited", lambda path: True)
    for point in itertools.count():
        with limited(HOUR) as grant:
            attempt, events, paths = grant._holding.granted.attempt, itertools.count(), set()
            grant._holding.drop()
            if not is_verified:
                monkeypatch.setattr(session, "is_unbroken", lambda seal: False)
                attempt.connection = None

            def trace(frame, event, argument, attempt=attempt, events=events, point=point):
                if frame.f_code.co_filename.endswith(("_release.py", "_attempt.py")) and next(events) == point:
                    _driver.leave_now(session, [attempt])
                return trace

            def send(session, batch, *rest, paths=paths, send=_driver.send):
                paths.update(step.path for each in batch.operations for step in getattr(each, "operations", [each]))
                return send(session, batch, *rest)

            previous = sys.gettrace()
            with monkeypatch.context() as patch, _driver.Driver(session, None) as driver:
                patch.setattr(_driver, "send", send)
                sys.settrace(trace)
                try:
                    driver.run(steps(attempt, session))
                finally:
                    sys.settrace(previous)
            assert paths <= {grant.path, attempt.counter}
            assert not zk.exists(grant.path)
        if next(events) <= point:
            break


def test_wait_that_no_term_can_outlast_is_logged(limited, caplog):
    leadership = Leadership(limited("2m"))
    for term in leadership:
        with term:
            leadership.stop()
            assert [term.lasts(each) for each in (60, math.inf, 300)] == [False] * 3
    eventually(lambda: "lasts(300) is always false" in caplog.text, "the warning")
    assert caplog.text.count("is always false") == 1
