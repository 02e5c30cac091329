"""Exact request and wake-up counts. These are simulated because on a real server they depend on thread scheduling."""

from itertools import pairwise

import pytest

from tests.simulation.scenario import Scenario
from zkfence._core import _cache
from zkfence._core._kinds import READ, semaphore
from zkfence._core._operations import Delete


@pytest.fixture
def lock():
    return Scenario()


@pytest.fixture
def queue(lock):
    """A holder and a long queue, alternating between two sessions that have used the lock before."""
    for session in (0, 1):
        lock.acquire(session=session).release()
    return [lock.acquire(session=number % 2) for number in range(24)]


def test_uncontended_acquire_and_release_take_one_round_trip_each(lock):
    lock.acquire().release()
    for _ in range(3):
        holder = lock.acquire()
        assert lock.round_trips == ["Create Get"]
        holder.release()
        assert lock.round_trips == ["Delete"]


def test_acquire_takes_one_round_trip_when_sessions_alternate(lock):
    for session in (0, 1) * 3:
        lock.acquire(session=session).release()
    for session in (0, 1):
        holder = lock.acquire(session=session)
        assert len(lock.round_trips) == 1
        holder.release()


def test_single_reader_takes_one_round_trip(lock):
    lock.acquire(READ).release()
    assert lock.acquire(READ).holds
    assert len(lock.round_trips) == 1


def test_acquire_takes_one_round_trip_after_other_client_used_lock(lock):
    for session in (0, 0, 1):
        lock.acquire(session=session).release()
    assert lock.acquire().holds
    assert lock.round_trips == ["Create Get"]


def test_lock_evicted_from_cache_needs_one_extra_round_trip(lock, monkeypatch):
    monkeypatch.setattr(_cache, "CAPACITY", 2)
    for name in "abac":
        lock.acquire(name=name).release()
    lock.acquire(name="a")
    assert lock.round_trips == ["Create Get"]
    lock.acquire(name="b")
    assert lock.round_trips == ["Get Get", "Create Get"]
    lock.acquire(name="c")
    assert lock.round_trips == ["Get", "Create Get"]


def test_concurrent_creation_takes_at_most_three_round_trips_per_lock(lock):
    for turn in range(3):
        holders = lock.acquire_together({session: f"{turn}-{session}" for session in range(4)})
        assert all(each.holds for each in holders)
    assert len(lock.round_trips) <= 3 * len(holders)


def test_new_lock_takes_two_round_trips(lock):
    lock.acquire(name="first")
    assert lock.acquire().holds
    assert lock.round_trips == ["Get Get", "Multi Get"]


def test_lock_without_counter_path_is_reopened_in_three_round_trips(lock):
    lock.acquire().release()
    lock.run(lambda: lock.world.leader.write(Delete("/z/locks/a/2"), 0))
    assert lock.acquire().holds
    assert lock.round_trips == ["Create Get", "Get Get Get", "Multi Get"]


def test_cross_session_handoff_needs_no_read_by_next_holder(lock):
    first, second, third = [lock.acquire(session=session) for session in range(3)]
    first.release()
    assert second.holds
    assert lock.round_trips == ["Delete", "Children"], "the third one learns that it is next"
    second.release()
    assert third.holds
    assert lock.round_trips == ["Delete"]


def test_handoff_within_session_needs_no_read_request(lock):
    for holder, follower in pairwise([lock.acquire() for _ in range(4)]):
        holder.release()
        assert follower.holds
        assert lock.round_trips == ["Delete"]


def test_long_queue_handoff_wakes_two_waiters_without_listing(lock, queue):
    for holder in queue[:18]:  # these contenders joined while the queue was short
        holder.release()
        queue.append(lock.acquire(session=len(queue) % 2))
    for place in range(18, 22):
        queue[place].release()
        assert sorted(lock.woken, key=queue.index) == queue[place + 1 : place + 3]
        assert lock.round_trips == ["Multi", "Get Get"]


def test_joining_long_queue_does_not_list_children(lock, queue):
    for holder in queue[:2]:
        holder.release()
    assert not lock.acquire().holds
    assert lock.round_trips == ["Create Get", "Get Get Get"]


def test_cancellation_in_long_queue_lists_children_once(lock, queue):
    cancelled, behind = lock.acquire(session=2), lock.acquire(session=3)
    cancelled.give_up()
    assert not behind.holds
    assert lock.woken == [behind]
    assert lock.round_trips == ["Delete", "Get Get", "Children", "Get"]


def test_read_write_release_wakes_only_blocked_waiters(lock):
    first, second = lock.acquire(READ), lock.acquire(READ, session=1)
    writer = lock.acquire()
    readers = [lock.acquire(READ, session=number % 2) for number in range(4)]
    last = lock.acquire(session=1)
    wakes = {first: [writer], second: [writer], writer: readers, readers[-1]: [last]}
    for holder in (first, second, writer, *readers):
        holder.release()
        assert sorted(lock.woken, key=id) == sorted(wakes.get(holder, []), key=id)
    assert last.holds


def test_woken_semaphore_waiter_does_not_renew_existing_watches(lock):
    holders = [lock.acquire(semaphore(6), session=1) for _ in range(6)]
    first, *others = [lock.acquire(semaphore(6)) for _ in range(3)]
    first.give_up()
    assert lock.woken == others
    assert lock.round_trips == ["Delete", "Children", "Children", "Get", "Get"]
    holders[-1].release()
    assert [each.holds for each in others] == [True, False]


def test_uncontended_semaphore_takes_three_round_trips(lock):
    for _ in range(2):
        lock.acquire(semaphore(1)).release()
    assert lock.acquire(semaphore(1)).holds
    assert len(lock.round_trips) == 3
