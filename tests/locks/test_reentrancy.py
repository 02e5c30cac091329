"""Tests for acquiring a lock twice in one thread: self-deadlock detection and reentrant locks."""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.waiting import eventually
from zkfence import (
    FencedLock,
    FencedReadLock,
    FencedSemaphore,
    FencedWriteLock,
    GrantReleased,
    LockLost,
    LockTimeout,
    WouldDeadlock,
)
from zkfence._locks import _lock_base
from zkfence._locks._lock import _Lock
from zkfence_receivers import MemoryReceiver

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]


@pytest.fixture
def reentrant(zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    return FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=True)


def test_released_inner_grant_has_no_time_remaining(reentrant):
    with reentrant as outer:
        inner = reentrant.acquire()
        inner.release()
        assert inner.remaining() == 0 < outer.remaining()


# --- non-reentrant locks ---


def test_second_acquire_in_same_thread_raises_would_deadlock(lock: FencedLock, nodes: Nodes) -> None:
    with lock as grant:
        for acquire in (lock.acquire, lambda: lock.acquire(timeout=60), lock.__enter__):
            with pytest.raises(WouldDeadlock, match=grant.token.dotted):
                acquire()
        assert nodes.contenders("a") == [grant.path], "no node was created"
        grant.check()
    lock.acquire(timeout=60).release()


def test_self_deadlock_is_detected_across_lock_objects(
    lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    twin = FencedLock(zk, "a", namespace=zkfence_namespace)
    unencoded_pointer = FencedLock(zk, "a", namespace=f"{zkfence_namespace}/elsewhere")
    with lock:
        with pytest.raises(WouldDeadlock):
            twin.acquire()
        unencoded_pointer.acquire(timeout=60).release()
    twin.acquire(timeout=60).release()


@pytest.mark.parametrize("first", [FencedReadLock, FencedWriteLock])
@pytest.mark.parametrize("second", [FencedReadLock, FencedWriteLock])
@pytest.mark.parametrize("option", [False, True], ids=["plain", "reentrant"])
def test_nested_read_and_write_locks_detect_self_deadlock(
    zk: zkfence.Client, zkfence_namespace: str, first: type[Any], second: type[Any], option: bool
) -> None:
    """Nested read locks can deadlock too, because a writer queued between them would block the second one."""
    one: _Lock = first(zk, "a", namespace=zkfence_namespace, reentrant=option)
    two: _Lock = second(zk, "a", namespace=zkfence_namespace, reentrant=option)
    with one as grant:
        if option and first is second:
            with two as again:
                assert again.token == grant.token
        else:
            with pytest.raises(WouldDeadlock) as caught:
                two.acquire(timeout=60)
            helps = first is second  # reentrant=True helps only for the same kind
            assert ("reentrant=True" in str(caught.value)) == helps


def test_nonblocking_acquire_does_not_raise_would_deadlock(lock: FencedLock) -> None:
    with lock:
        assert lock.try_acquire() is None
        with pytest.raises(LockTimeout):
            lock.acquire(timeout=0)


def test_other_thread_waits_for_release(lock: FencedLock, in_background: RunInBackground, nodes: Nodes) -> None:
    grant = lock.acquire()
    waiting = in_background(lambda: lock.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
    grant.release()
    waiting.result().release()


def test_reacquire_after_release_by_other_thread(lock: FencedLock, in_background: RunInBackground) -> None:
    grant = lock.acquire()
    in_background(grant.release).result()
    lock.acquire(timeout=60).release()


def test_same_thread_can_reacquire_after_loss(lock: FencedLock, other_zk: KazooClient) -> None:
    with lock as lost:
        other_zk.delete(lost.path)
        assert lost.lost.wait(60)
        with lock.acquire(timeout=60) as grant:
            assert grant.token > lost.token


def test_reused_thread_id_is_not_treated_as_owner(lock: FencedLock) -> None:
    held: list[tuple[int, zkfence.Grant]] = []
    outcomes: list[type] = []

    def hold() -> None:
        held.append((threading.get_ident(), lock.acquire(timeout=60)))

    def wait() -> None:
        if threading.get_ident() == held[0][0]:
            try:
                lock.acquire(timeout=0.1)
            except zkfence.LockError as error:
                outcomes.append(type(error))

    run_in_thread(hold)
    for _ in range(1000):
        run_in_thread(wait)
        if outcomes:
            break
    else:
        pytest.skip("no thread was given the number of an earlier one")
    assert issubclass(outcomes[0], LockTimeout), "not WouldDeadlock"
    held[0][1].release()


def run_in_thread(work: Callable[[], None]) -> None:
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


# --- reentrant locks ---


def test_reentrant_lock_keeps_token_until_last_release(reentrant: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    with reentrant as outer:
        with reentrant as inner, reentrant.acquire(timeout=60) as innermost:
            assert outer.token == inner.token == innermost.token
            assert outer.holder == innermost.holder
            assert len({id(grant) for grant in (outer, inner, innermost)}) == 3
            tried = reentrant.try_acquire()
            assert tried is not None
            tried.release()
        assert nodes.contenders("a") == [outer.path]
        assert other.try_acquire() is None
        outer.check()
        with pytest.raises(GrantReleased):
            inner.check()
    with other.acquire(timeout=60) as grant:
        assert grant.token > outer.token


def test_reentrant_releases_are_idempotent_in_any_order(reentrant: FencedLock, nodes: Nodes) -> None:
    grants = [reentrant.acquire(timeout=60) for _ in range(4)]
    for number in (0, 2, 1):
        for _ in range(3):
            grants[number].release()
        grants[3].check()
        assert nodes.contenders("a") == [grants[3].path]
    grants[3].release()
    assert nodes.contenders("a") == []


def test_other_thread_can_release_but_not_reenter(
    reentrant: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    first, second = reentrant.acquire(timeout=60), reentrant.acquire(timeout=60)
    assert in_background(reentrant.try_acquire).result() is None
    in_background(second.release).result()
    first.check()
    in_background(first.release).result()
    assert nodes.contenders("a") == []


def test_reentry_works_across_lock_objects(reentrant: FencedLock, zk: zkfence.Client, zkfence_namespace: str) -> None:
    twin = FencedWriteLock(zk, "a", namespace=zkfence_namespace, reentrant=True)
    with reentrant as one, twin as two:
        assert one.token == two.token


def test_loss_affects_all_nested_grants(reentrant: FencedLock, other_zk: KazooClient, nodes: Nodes) -> None:
    first, second = reentrant.acquire(timeout=60), reentrant.acquire(timeout=60)
    notified: list[zkfence.Grant] = []
    second.on_lost(notified.append)
    other_zk.delete(first.path)
    assert first.lost.wait(60)
    assert second.lost.wait(60)
    eventually(lambda: notified == [second], "on_lost is called")
    for grant in (first, second):
        with pytest.raises(LockLost):
            grant.check()
    with reentrant.acquire(timeout=60) as again:
        assert again.token > first.token
        first.release()
        second.release()
        again.check()
        assert nodes.contenders("a") == [again.path]


def test_interrupted_release_keeps_other_nested_grants(
    reentrant: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = reentrant.acquire(timeout=60), reentrant.acquire(timeout=60)
    holding = first._holding
    give_back = holding.remove_handle
    calls: list[object] = []

    def interrupted(handle: object) -> bool:
        calls.append(handle)
        left = give_back(handle)
        if len(calls) == 1:
            raise KeyboardInterrupt
        return left

    with monkeypatch.context() as patch:
        patch.setattr(type(holding), "remove_handle", lambda self, handle: interrupted(handle))
        with pytest.raises(KeyboardInterrupt):
            second.release()
    assert len(calls) == 2
    first.check()
    assert nodes.contenders("a") == [first.path]
    first.release()
    assert nodes.contenders("a") == []


@pytest.mark.parametrize("over", ["released", "lost"])
def test_reentry_racing_with_release_or_loss_gets_new_token(
    reentrant: FencedLock, other_zk: KazooClient, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, over: str
) -> None:
    first = reentrant.acquire(timeout=60)
    again = _lock_base.LockBase._reentrant_holding

    def too_late(lock: FencedLock, owner: object, timeout: float | None, *, wait: bool) -> Any:
        holding = again(lock, owner, timeout, wait=wait)
        if holding is first._holding:
            if over == "released":
                first.release()
            else:
                other_zk.delete(first.path)
                assert first.lost.wait(60)
        return holding

    monkeypatch.setattr(_lock_base.LockBase, "_reentrant_holding", too_late)
    with reentrant.acquire(timeout=60) as second:
        second.check()
        assert second.token > first.token
        assert nodes.contenders("a") == [second.path]
    assert nodes.contenders("a") == []


def test_nested_grants_share_op_counter(reentrant: FencedLock) -> None:
    store = MemoryReceiver()
    with reentrant as outer:
        report = store.claim("report", outer)
        report.write(b"1")
        with reentrant as inner:
            store.claim("report", inner).write(b"2")
            ops = [outer.stamp("report").op, inner.stamp("report").op, outer.stamp("report").op]
            assert ops == sorted(set(ops))
        report.write(b"3")
        assert report.read() == b"3"


def test_concurrent_first_entry_is_thread_safe(zk: zkfence.Client, zkfence_namespace: str) -> None:
    failures: list[BaseException] = []
    barrier = threading.Barrier(8)

    def enter(lock: FencedReadLock) -> None:
        try:
            barrier.wait()
            with lock as outer, lock as inner:
                assert outer.token == inner.token
        except BaseException as error:
            failures.append(error)

    for name in "abc":
        lock = FencedReadLock(zk, name, namespace=zkfence_namespace, reentrant=True)
        threads = [threading.Thread(target=enter, args=(lock,)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert not failures
    assert not lock._held.all()
    assert not lock._held._by_owner


def test_on_lost_is_not_called_for_released_nested_grant(reentrant: FencedLock, other_zk: KazooClient) -> None:
    first, second = reentrant.acquire(timeout=60), reentrant.acquire(timeout=60)
    called: list[object] = []
    second.on_lost(called.append)
    first.on_lost(called.append)
    second.release()
    other_zk.delete(first.path)
    eventually(lambda: called != [], "the held grant is notified")
    assert called == [first]


# --- entering and exiting in different threads ---


def test_context_can_exit_in_different_thread(lock: FencedLock, nodes: Nodes, in_background: RunInBackground) -> None:
    """Web frameworks may run the setup and teardown of a generator in different threads of a pool."""
    stack = ExitStack()
    grant = stack.enter_context(lock)
    in_background(stack.close).result()
    assert nodes.contenders("a") == []
    with pytest.raises(GrantReleased):
        grant.check()
    in_background(lambda: stack.enter_context(lock)).result()
    stack.close()
    assert nodes.contenders("a") == []
    with lock:
        pass


def test_ambiguous_exit_from_other_thread_raises(
    zk: zkfence.Client, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    semaphore = FencedSemaphore(zk, "a", permits=3, namespace=zkfence_namespace)
    entered, leave = threading.Barrier(3), threading.Event()

    def work() -> None:
        with semaphore as grant:
            entered.wait(60)
            leave.wait(60)
            grant.check()

    workers = [in_background(work) for _ in range(2)]
    entered.wait(60)
    with pytest.raises(RuntimeError, match="ambiguous"):
        semaphore.__exit__(None, None, None)
    leave.set()
    for worker in workers:
        worker.result()


def test_interrupt_during_enter_releases_lock(lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(_lock_base.LockBase, "_enter", interrupted)
        with pytest.raises(KeyboardInterrupt), lock:
            pytest.fail("entered")
    assert nodes.contenders("a") == []
    with lock:
        pass
