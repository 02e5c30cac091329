"""Exact numbers of requests and wake-ups. On a real server they depend on thread scheduling."""

from itertools import pairwise

import pytest

from tests.simulation.scenario import Scenario
from zkfence._core._kinds import READ, semaphore


@pytest.fixture
def lock():
    return Scenario()


@pytest.fixture
def crowd(lock):
    """A holder and a long queue, alternating between two sessions that have used the lock before."""
    for session in (0, 1):
        lock.acquire(session=session).release()
    return [lock.acquire(session=number % 2) for number in range(24)]


def test_a_free_lock_takes_one_round_trip_to_acquire_and_one_to_release(lock):
    lock.acquire().release()
    for expected in ("Create Get Get", "Create", "Create"):
        holder = lock.acquire()
        assert lock.round_trips == [expected]
        holder.release()
        assert lock.round_trips == ["Delete"]


def test_two_sessions_that_take_turns_need_one_round_trip_each(lock):
    for session in (0, 1) * 3:
        lock.acquire(session=session).release()
    for session in (0, 1):
        holder = lock.acquire(session=session)
        assert len(lock.round_trips) == 1
        holder.release()


def test_a_single_reader_takes_one_round_trip(lock):
    lock.acquire(READ).release()
    assert lock.acquire(READ).holds
    assert len(lock.round_trips) == 1


def test_a_wrong_guess_of_the_node_name_costs_one_more_round_trip(lock):
    for session in (0, 1):
        lock.acquire(session=session).release()
    assert lock.acquire().holds
    assert lock.round_trips == ["Create Get Get", "Get Get"]


def test_a_handoff_within_a_session_reads_nothing(lock):
    lock.acquire().release()
    own = [lock.acquire() for _ in range(3)]
    other = lock.acquire(session=1)
    for holder, follower in pairwise(own):
        holder.release()
        assert follower.holds
        assert lock.round_trips == ["Delete"]
    own[-1].release()
    assert other.holds
    assert lock.round_trips == ["Delete", "Children"]


def test_a_handoff_in_a_crowd_wakes_one_waiter_and_lists_nothing(lock, crowd):
    for holder in crowd[:2]:  # each session learns that the queue is long
        holder.release()
    for holder, follower in pairwise(crowd[2:7]):
        holder.release()
        assert lock.woken == [follower]
        assert lock.round_trips == ["Multi", "Get Exists"]


def test_rejoining_a_crowd_takes_one_round_trip(lock, crowd):
    for holder in crowd[:2]:
        holder.release()
    assert not lock.acquire().holds
    assert lock.round_trips == ["Create Get Get"]


@pytest.mark.parametrize(("session", "wake_ups"), [(0, 1), (1, 2)], ids=["other session", "same session"])
def test_giving_up_in_a_crowd_costs_the_next_waiter_one_listing(lock, crowd, session, wake_ups):
    """Within a session both the watch and the release wake it. The second wake-up sends nothing."""
    for holder in crowd[:2]:
        holder.release()
    impatient, behind = lock.acquire(session=1), lock.acquire(session=session)
    impatient.give_up()
    assert not behind.holds
    assert lock.woken == [behind] * wake_ups
    assert lock.round_trips == ["Delete", "Get Exists", "Children", "Get"]


def test_releasing_a_read_write_lock_wakes_only_those_it_blocked(lock):
    first, second = lock.acquire(READ), lock.acquire(READ, session=1)
    writer = lock.acquire()
    readers = [lock.acquire(READ, session=number % 2, new=True) for number in range(4)]
    last = lock.acquire(session=1)
    wakes = {second: [writer], writer: readers, readers[-1]: [last]}
    for holder in (first, second, writer, *readers):
        holder.release()
        assert sorted(lock.woken, key=id) == sorted(wakes.get(holder, []), key=id)
    assert last.holds


def test_a_woken_semaphore_waiter_does_not_renew_the_watches_it_has(lock):
    holders = [lock.acquire(semaphore(6), session=1) for _ in range(6)]
    first, *others = [lock.acquire(semaphore(6)) for _ in range(3)]
    first.give_up()
    assert lock.woken == others
    assert lock.round_trips == ["Delete", "Children", "Children", "Get", "Get"]
    holders[-1].release()
    assert [each.holds for each in others] == [True, False]


def test_a_free_semaphore_takes_three_round_trips(lock):
    for _ in range(2):
        lock.acquire(semaphore(1)).release()
    assert lock.acquire(semaphore(1)).holds
    assert len(lock.round_trips) == 3
