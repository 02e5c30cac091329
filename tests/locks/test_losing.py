"""Tests for lock loss: how a grant detects and reports it, and recovery afterwards."""

import os
import pickle
import threading
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.states import EventType, KeeperState, WatchedEvent

import zkfence
from tests.tools.sessions import drop_next_create
from tests.tools.waiting import eventually
from zkfence import FencedLock, ForkedError, Grant, GrantReleased, LockLost
from zkfence._core._operations import PastHolder, WaitChanged
from zkfence._session._driver import Driver
from zkfence._session._holding import Holding
from zkfence_receivers import MemoryReceiver, StaleToken

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]


def test_node_deletion_marks_grant_lost(lock: FencedLock, other: FencedLock, nodes: Nodes, zk: KazooClient) -> None:
    with lock as grant:
        zk.delete(grant.path)
        assert grant.lost.wait(60)
        with pytest.raises(LockLost, match="deleted"):
            grant.check()
        with other.acquire(timeout=60) as next_grant:
            assert next_grant.token > grant.token
            grant.release()
            assert nodes.contenders("a") == [next_grant.path], "release deletes nothing else"


def test_deletion_is_detected_after_node_data_changes(lock: FencedLock, other_zk: KazooClient) -> None:
    with lock as grant:
        for value in (b"1", b"2", b"3"):
            other_zk.set(grant.path, value)
        assert not grant.lost.wait(0.2)
        other_zk.delete(grant.path)
        assert grant.lost.wait(60)


def test_session_expiry_marks_grant_lost_and_allows_reacquire(
    lock: FencedLock, zk: KazooClient, end_session: Callable[[KazooClient], None]
) -> None:
    grant = lock.acquire()
    end_session(zk)
    assert grant.lost.wait(60)
    with pytest.raises(LockLost, match="session"):
        grant.stamp("r")
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token
        grant.release()
        again.check()


def test_held_locks_are_cleared_before_expiry_wakes_waiters(
    lock: FencedLock, zk: KazooClient, end_session: Callable[[KazooClient], None]
) -> None:
    """A thread that wakes up and reacquires its lock must not get a spurious `WouldDeadlock`."""
    grant = lock.acquire()
    lost = grant.lost  # created on first use, which must not race with the expiry
    session, held = lock._session, lock._held
    found: list[object] = []

    class Waiter:
        def changed(self, path: str, past_holder: PastHolder | None) -> None:
            if session.session_id is None:
                found.append((held.any, dict(held._by_owner), lost.is_set()))

    waiter = Waiter()
    session.subscribe("", waiter)
    end_session(zk)
    assert grant.lost.wait(60)
    lock.acquire(timeout=60).release()
    session.unsubscribe([""], waiter)
    assert found == [(False, {}, True)]


def test_request_dropped_at_session_expiry_is_retried(
    lock: FencedLock, zk: KazooClient, in_background: RunInBackground, end_session: Callable[[KazooClient], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """Without the retry, an `acquire()` with no timeout would hang."""
    lock.acquire().release()
    lost = drop_next_create(lock._session.kazoo, monkeypatch)
    acquiring = in_background(lambda: lock.acquire(timeout=20))
    assert lost.wait(60)
    end_session(zk)
    acquiring.result().release()


def test_unanswered_release_does_not_suppress_later_watch_events(
    lock: FencedLock, zk: KazooClient, end_session: Callable[[KazooClient], None]
) -> None:
    """kazoo can drop a request permanently, and a recreated namespace can reuse the released node's path."""
    lock.acquire().release()
    session = lock._session
    session.watches.begin_release(PastHolder("/path", 1, "id"))
    end_session(zk)
    lock.acquire(timeout=60).release()
    notified: list[str] = []

    class Waiter:
        def changed(self, path: str, past_holder: PastHolder | None) -> None:
            notified.append(path)

    waiter = Waiter()
    session.subscribe("/path", waiter)
    session._watch(WatchedEvent(EventType.DELETED, KeeperState.CONNECTED, "/path"))
    session.unsubscribe(["/path"], waiter)
    assert notified == ["/path"]


def test_local_waiter_is_woken_by_release_response(lock: FencedLock) -> None:
    """The watch event arrives before the response, and waking on it would cost an unnecessary read."""
    session, holder = lock._session, PastHolder("/path", 1, "id")
    notified: list[tuple[str, PastHolder | None]] = []

    class Waiter:
        def changed(self, path: str, past_holder: PastHolder | None) -> None:
            notified.append((path, past_holder))

    waiter = Waiter()
    session.subscribe("/path", waiter)
    session.watches.begin_release(holder)
    session._watch(WatchedEvent(EventType.DELETED, KeeperState.CONNECTED, "/path"))
    assert notified == []
    session.watches.end_release(holder, True)
    session.unsubscribe(["/path"], waiter)
    assert notified == [("/path", holder)]


def test_wait_returns_immediately_if_client_already_reconnected(lock: FencedLock) -> None:
    session = lock._session
    with Driver(session, session.now() + 60) as driver:
        session.connection += 1
        assert driver.woken
        assert driver._do(WaitChanged()) == {""}


def test_grant_survives_if_lease_is_renewed_during_expiry_check(lock: FencedLock) -> None:
    with lock as grant:
        lock._held.lease_expired(lambda: False)
        grant.check()


def test_waiter_requeues_after_session_expiry(
    lock: FencedLock, other: FencedLock, other_zk: KazooClient, nodes: Nodes, in_background: RunInBackground,
    end_session: Callable[[KazooClient], None],
) -> None:  # fmt: skip
    grant = lock.acquire()
    waiting = in_background(lambda: other.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
    dead = nodes.contenders("a")[1]
    end_session(other_zk)
    eventually(lambda: len(nodes.contenders("a")) == 2 and dead not in nodes.contenders("a"), "the waiter requeues")
    grant.release()
    granted: Grant = waiting.result()
    assert granted.path != dead
    granted.check()
    granted.release()


def test_waiter_requeues_after_node_deletion(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, in_background: RunInBackground
) -> None:
    with lock:
        waiting = in_background(lambda: other.acquire(timeout=60))
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        dead = nodes.contenders("a")[1]
        zk.delete(dead)
        eventually(lambda: len(nodes.contenders("a")) == 2 and dead not in nodes.contenders("a"), "the waiter requeues")
    waiting.result().release()


def test_waiter_requeues_after_node_change_and_deletion(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, in_background: RunInBackground
) -> None:
    with lock:
        waiting = in_background(lambda: other.acquire(timeout=60))
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        own = nodes.contenders("a")[1]
        for value in (b"1", b"2", b"3"):
            zk.set(own, value)
        zk.delete(own)
        eventually(lambda: len(nodes.contenders("a")) == 2 and own not in nodes.contenders("a"), "the waiter requeues")
        assert not waiting.done
    waiting.result().release()


def test_on_lost_may_release_acquire_and_call_zookeeper(
    lock: FencedLock, zk: KazooClient, other_zk: KazooClient
) -> None:
    again: list[Grant] = []
    done = threading.Event()

    def lost(grant: Grant) -> None:
        grant.release()
        zk.get_children("/")
        again.append(lock.acquire(timeout=60))
        done.set()

    grant = lock.acquire()
    grant.on_lost(lambda grant: 1 / 0)  # a failing callback must not stop the others
    grant.on_lost(lost)
    other_zk.delete(grant.path)
    assert done.wait(60)
    assert again[0].token > grant.token
    late = threading.Event()
    again[0].release()
    again[0].on_lost(lambda grant: late.set())
    assert not late.wait(0.1), "a release is not a loss"


def test_every_on_lost_callback_runs_if_the_first_one_releases(lock, zk, other_zk, monkeypatch):
    grant, called, spawn = lock.acquire(), threading.Event(), zk.handler.spawn

    def spawn_and_wait(*arguments):
        """Force the order in which the release is faster than the start of the next callback."""
        monkeypatch.undo()
        spawn(*arguments)
        eventually(lambda: "released" in repr(grant), "the first callback has released the grant")

    grant.on_lost(lambda grant: grant.release())
    grant.on_lost(lambda grant: called.set())
    monkeypatch.setattr(zk.handler, "spawn", spawn_and_wait)
    other_zk.delete(grant.path)
    assert called.wait(60)


def test_lost_grant_stays_lost_after_release(lock: FencedLock, other_zk: KazooClient) -> None:
    grant = lock.acquire()
    other_zk.delete(grant.path)
    assert grant.lost.wait(60)
    with lock.acquire(timeout=60):
        grant.release()
    assert grant._holding.state.name == "LOST"
    late = threading.Event()
    grant.on_lost(lambda grant: late.set())
    assert late.wait(60)
    released = lock.acquire()
    released.release()
    assert not released.lost.is_set()


def test_raise_if_lost_raises_on_context_exit(
    zk: zkfence.Client, other_zk: KazooClient, zkfence_namespace: str
) -> None:
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, raise_if_lost=True)

    def lose(grant: Grant, error: Exception | None = None) -> None:
        other_zk.delete(grant.path)
        assert grant.lost.wait(60)
        if error is not None:
            raise error

    with pytest.raises(LockLost, match="deleted"), lock as grant:
        lose(grant)
    with pytest.raises(LockLost, match="deleted"), lock.acquire(timeout=60) as grant:
        lose(grant)
    with pytest.raises(ZeroDivisionError), lock as grant:
        lose(grant, ZeroDivisionError())
    with lock as grant:
        grant.release()
    again = FencedLock(zk, "b", namespace=zkfence_namespace, raise_if_lost=True, reentrant=True)
    with pytest.raises(LockLost), again, pytest.raises(LockLost), again as grant:  # both levels raise
        lose(grant)


def test_on_lost_fires_immediately_if_already_lost(lock: FencedLock, other_zk: KazooClient) -> None:
    grant = lock.acquire()
    other_zk.delete(grant.path)
    assert grant.lost.wait(60)
    called = threading.Event()
    grant.on_lost(lambda grant: called.set())
    assert called.wait(60)


def test_handle_of_lost_or_released_grant_sends_nothing(lock: FencedLock, other_zk: KazooClient) -> None:
    store = MemoryReceiver()
    grant = lock.acquire()
    report = store.claim("report-7", grant)
    report.write(b"1")
    other_zk.delete(grant.path)
    assert grant.lost.wait(60)
    mark = store.mark("report-7")
    for request in (lambda: report.write(b"2"), report.read, report.delete, lambda: store.claim("x", grant)):
        with pytest.raises(LockLost):
            request()
    assert store.mark("report-7") == mark
    released = lock.acquire()
    released.release()
    with pytest.raises(GrantReleased):
        store.claim("report-7", released)
    assert store.mark("report-7") == mark


def test_receiver_rejects_stamp_of_previous_holder(lock: FencedLock, other: FencedLock) -> None:
    store = MemoryReceiver()
    with lock as old:
        store.claim("report-7", old).write(b"old")
        in_flight = old.stamp("report-7")
    with other as new:
        report = store.claim("report-7", new)
        with pytest.raises(StaleToken) as caught:
            store.apply_stamped("report-7", b"late", in_flight)
        assert report.read() == b"old"
    assert (caught.value.stamp.token, caught.value.mark and caught.value.mark.token) == (old.token, new.token)


def test_handles_of_one_grant_share_op_counter(lock: FencedLock) -> None:
    store = MemoryReceiver()
    with lock as grant:
        one, two = store.claim("r", grant), store.claim("r", grant)
        for handle, data in ((one, b"1"), (two, b"2"), (one, b"3"), (store.claim("r", grant), b"4")):
            handle.write(data)
            assert two.read() == data


def test_grant_cannot_be_pickled(lock: FencedLock) -> None:
    with lock as grant, pytest.raises(TypeError, match="delegate"):
        pickle.dumps(grant)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # forking with threads is intentional
def test_grant_is_unusable_in_forked_child(lock: FencedLock, nodes: Nodes) -> None:
    with lock as grant:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                grant.check()
            except ForkedError:
                grant.release()
                status = 0
            finally:
                os._exit(status)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        assert nodes.contenders("a") == [grant.path]
        grant.check()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_forked_child_cannot_acquire_with_parent_client(lock: FencedLock) -> None:
    child = os.fork()
    if child == 0:
        status = 1
        try:
            lock.acquire(timeout=60)
        except ForkedError:
            status = 0
        finally:
            os._exit(status)
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0


def test_session_expiry_before_registration_yields_lost_grant(
    lock: FencedLock, monkeypatch: pytest.MonkeyPatch, nodes: Nodes
) -> None:
    session = lock._session
    hold = lock._held.add

    def hold_too_late(holding: Holding) -> None:
        session_id, session.session_id = session.session_id, None
        hold(holding)
        session.session_id = session_id

    monkeypatch.setattr(lock._held, "add", hold_too_late)
    grant = lock.acquire()
    assert grant.lost.is_set()
    with pytest.raises(LockLost, match="session"):
        grant.check()


def test_callback_thread_failure_does_not_block_other_notifications(
    zk: zkfence.Client, zkfence_namespace: str, end_session: Callable[[KazooClient], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """A process that loses many locks may be unable to start a thread for every callback."""
    grants = [FencedLock(zk, f"{number}", namespace=zkfence_namespace).acquire() for number in range(4)]
    spawn = zk.handler.spawn

    def out_of_threads(work: Callable[..., object], *arguments: Any) -> object:
        if getattr(work, "__func__", None) is Grant._call:
            raise RuntimeError("can't start new thread")
        return spawn(work, *arguments)

    for grant in grants:
        grant.on_lost(lambda grant: None)
    notified = [grant.lost for grant in grants]
    monkeypatch.setattr(zk.handler, "spawn", out_of_threads)
    end_session(zk)
    assert all(event.wait(60) for event in notified)
    FencedLock(zk, "a", namespace=zkfence_namespace).acquire(timeout=60).release()  # the new session works
    for grant in grants:
        with pytest.raises(LockLost):
            grant.check()
