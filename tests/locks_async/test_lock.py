"""Tests for the asyncio lock API against a real server: acquiring, waiting and timeouts."""

import asyncio
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import TIMEOUT
from zkfence import GrantReleased, LockTimeout, NoAnswer, NotConnected, WouldDeadlock
from zkfence._core._operations import Effect
from zkfence._session import _holder_lookup
from zkfence._session._driver_async import Driver
from zkfence.aio import FencedLock, FencedReadLock, FencedSemaphore, FencedWriteLock
from zkfence.testing import LocalEnsemble
from zkfence_receivers import MemoryReceiver, StaleToken

from .conftest import Nodes


async def test_async_with_acquires_and_releases(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    async with lock as grant:
        assert grant.token.dotted == "1.0"
        assert await other.try_acquire() is None
    async with other.acquire(timeout=60) as grant:
        assert grant.token.dotted == "1.2"
    async with await lock.acquire() as grant:
        assert await other.try_acquire() is None
    with pytest.raises(GrantReleased):
        grant.check()
    assert await nodes.count() == 0


async def test_async_grant_works_with_sync_receiver(lock: FencedLock) -> None:
    store = MemoryReceiver()
    async with lock as grant:
        report = await asyncio.to_thread(store.claim, "report-7", grant)
        await asyncio.to_thread(report.write, b"mine")
        assert store.claim("report-7", grant.delegate()).read() == b"mine"
        late = grant.stamp("report-7")
    async with lock as grant:
        store.claim("report-7", grant)
    with pytest.raises(StaleToken):
        store.apply_stamped("report-7", b"late", late)


async def test_threads_and_tasks_share_lock(lock: FencedLock, other_zk: zkfence.Client, zkfence_namespace: str) -> None:
    of_threads = zkfence.FencedLock(other_zk, "a", namespace=zkfence_namespace)
    async with lock as grant:
        waiting = asyncio.create_task(asyncio.to_thread(of_threads.acquire, timeout=20))
        while len(await lock.contenders()) < 2:
            await asyncio.sleep(0.01)
        assert not waiting.done()
    held = await waiting
    assert held.token > grant.token
    assert await lock.try_acquire() is None
    held.release()


async def test_acquire_can_be_used_as_coroutine(lock: FencedLock) -> None:
    task = asyncio.create_task(lock.acquire(timeout=60))
    await (await task).release()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(lock.acquire(timeout=60))
    await task.result().release()
    await (await asyncio.wait_for(lock.acquire(), 60)).release()


async def test_unawaited_acquire_warns(lock: FencedLock) -> None:
    with pytest.warns(RuntimeWarning, match="never awaited"):
        lock.acquire()


async def test_holder_and_contenders_describe_queue(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    assert await lock.holder() is None
    async with lock as grant:
        waiting = asyncio.create_task(other.acquire())
        await nodes.wait_for(2)
        first, second = await other.contenders()
        assert (first.holds, first.token, first.holder, first.pid) == (True, grant.token, grant.holder, os.getpid())
        assert not second.holds
        assert await other.holder() == first
    await (await waiting).release()


async def test_contenders_timeout_applies_per_response(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The whole call may take longer than the session timeout, as long as no single response does."""
    session, now, do = lock._session, lock._session.now, Driver._do
    passed = 0.0

    async def do_slowly(driver: Driver, effect: Effect) -> Any:
        nonlocal passed
        passed += 0.6 * session.session_timeout
        return await do(driver, effect)

    async with other:
        with monkeypatch.context() as patch:
            patch.setattr(session, "now", lambda: now() + passed)
            patch.setattr(Driver, "_do", do_slowly)
            assert len(await lock.contenders()) == 1
    assert passed > session.session_timeout


async def test_timeout_raises_and_leaves_no_node(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    async with lock:
        started = time.monotonic()
        with pytest.raises(LockTimeout) as caught:
            await other.acquire(timeout=0.3)
        assert time.monotonic() - started >= 0.3
        assert (caught.value.lock_name, caught.value.timeout) == ("a", 0.3)
        await nodes.wait_for(1)
        with pytest.raises(LockTimeout):
            await other.acquire(timeout=0)


async def test_timeout_error_names_holder_or_reports_no_response(
    lock: FencedLock, other: FencedLock, zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    (server,) = zkfence_ensemble.nodes
    start_query, paused = _holder_lookup._HolderQuery.start, asyncio.Event()

    def pause_then_start_query(*arguments: Any) -> Any:
        server.pause()
        paused.set()
        return start_query(*arguments)

    async def time_out(timeout: float, until: Callable[[LockTimeout], object]) -> LockTimeout:
        """Retry, because on a busy machine the deadline can pass before the holder lookup starts or finishes."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                with pytest.raises(LockTimeout) as caught:
                    await other.acquire(timeout=timeout)
                if until(caught.value):
                    return caught.value

    async with lock as grant:
        error = await time_out(0.1, until=lambda error: error.holder)
        assert not isinstance(error, NoAnswer)
        assert error.holder.token == grant.token
        monkeypatch.setattr(_holder_lookup._HolderQuery, "start", pause_then_start_query)
        monkeypatch.setattr(_holder_lookup, "_RESPONSE_TIMEOUT", 0.0)  # overdue however late it starts
        try:
            assert isinstance(await time_out(1.5, until=lambda _: paused.is_set()), NoAnswer)
        finally:
            server.resume()


@pytest.mark.slow
async def test_timeout_is_not_reset_when_predecessors_leave(lock: FencedLock, nodes: Nodes) -> None:
    """One deadline covers the whole call, regardless of how many predecessors it waits for."""
    deadlines = [1 + 0.01 * number for number in range(100)]

    async def wait(timeout: float) -> float:
        started = time.monotonic()
        with pytest.raises(LockTimeout):
            await lock.acquire(timeout=timeout)
        return time.monotonic() - started

    async with lock:
        took = await asyncio.gather(*(wait(timeout) for timeout in deadlines))
        assert all(seconds >= timeout for timeout, seconds in zip(deadlines, took, strict=True))
        assert took[-1] < deadlines[-2] + deadlines[-1], "the timeout must not restart"
        await nodes.wait_for(1)


@pytest.mark.parametrize("timeout", [0, 1e10, float("inf")])
async def test_free_lock_is_acquired_with_any_timeout(lock: FencedLock, timeout: float) -> None:
    await (await lock.acquire(timeout=timeout)).release()


async def test_invalid_arguments_raise_without_await(zk: zkfence.Client, lock: FencedLock) -> None:
    with pytest.raises(ValueError, match="timeout"):
        lock.acquire(timeout=-1)
    with pytest.raises(TypeError, match="connect"):
        FencedLock("127.0.0.1:2181", "a")  # type: ignore[arg-type]
    with pytest.raises(zkfence.InvalidName):
        FencedLock(zk, "")


@pytest.mark.parametrize("name", ["sequential_gevent_handler", "sequential_eventlet_handler"])
def test_greenlet_client_is_rejected(name: str) -> None:
    client = KazooClient("127.0.0.1:1")
    client.handler.name = name
    with pytest.raises(TypeError, match="threading handler"):
        FencedLock(client, "a")


async def test_unstarted_client_raises_not_connected() -> None:
    with pytest.raises(NotConnected, match="start"):
        await FencedLock(KazooClient("127.0.0.1:1"), "a").acquire()


async def test_stopping_client_aborts_waiting_acquire(
    lock: FencedLock, connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes
) -> None:
    client = connect()
    async with lock:
        waiting = asyncio.create_task(FencedLock(client, "a", namespace=zkfence_namespace).acquire())
        await nodes.wait_for(2)
        await asyncio.to_thread(client.stop)
        with pytest.raises(NotConnected):
            await asyncio.wait_for(waiting, 60)
        await nodes.wait_for(1)


async def test_reacquire_in_same_task_raises_would_deadlock(lock: FencedLock, nodes: Nodes) -> None:
    async with lock:
        with pytest.raises(WouldDeadlock):
            await lock.acquire()
        assert await lock.try_acquire() is None
        other_task = asyncio.create_task(lock.acquire())  # a different task may wait for the lock
        await nodes.wait_for(2)
    await (await other_task).release()


async def test_reentrant_acquire_returns_same_token(zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes) -> None:
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=True)
    async with lock as outer:
        async with lock as inner:
            assert inner.token == outer.token
            assert await asyncio.create_task(lock.try_acquire()) is None
        with pytest.raises(GrantReleased):
            inner.check()
        outer.check()
        assert await nodes.count() == 1
    assert await nodes.count() == 0


async def test_readers_share_lock_and_writer_is_exclusive(
    zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    reader = FencedReadLock(zk, "a", namespace=zkfence_namespace)
    writer = FencedWriteLock(zk, "a", namespace=zkfence_namespace)
    readers = await asyncio.gather(*(asyncio.create_task(reader.acquire()) for _ in range(10)))
    writing = asyncio.create_task(writer.acquire())
    await nodes.wait_for(11)
    late_reader = asyncio.create_task(reader.acquire())
    await nodes.wait_for(12)
    for grant in readers[1:]:
        await grant.release()
    assert not writing.done()
    await readers[0].release()
    written = await writing
    assert not late_reader.done()
    await written.release()
    await (await late_reader).release()
    assert await nodes.count() == 0


async def test_downgrade_admits_readers_but_no_writer(zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes) -> None:
    reader = FencedReadLock(zk, "a", namespace=zkfence_namespace)
    writer = FencedWriteLock(zk, "a", namespace=zkfence_namespace)
    written = await asyncio.create_task(writer.acquire())
    reading = asyncio.create_task(reader.acquire())
    await nodes.wait_for(2)
    writing = asyncio.create_task(writer.acquire())
    await nodes.wait_for(3)
    async with await written.downgrade() as first:
        assert first.token == written.token
        with pytest.raises(GrantReleased):
            written.check()
        await (await reading).release()
        assert not writing.done()
    await (await writing).release()
    assert await nodes.count() == 0


async def test_semaphore_limits_holders_and_assigns_distinct_slots(
    zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    semaphore = FencedSemaphore(zk, "a", permits=3, namespace=zkfence_namespace)
    slots: list[int | None] = []
    three_hold = asyncio.Barrier(3)

    async def work() -> None:
        async with semaphore as grant:
            assert grant.slot not in slots
            slots.append(grant.slot)
            assert len(slots) <= 3
            await three_hold.wait()
            slots.remove(grant.slot)

    async with asyncio.TaskGroup() as group:
        for _ in range(30):
            group.create_task(work())
    grants = [await semaphore.acquire() for _ in range(3)]
    with pytest.raises(WouldDeadlock):
        await semaphore.acquire()
    for grant in grants:
        await grant.release()
    await nodes.wait_for(0)


async def test_release_is_idempotent(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    grant = await lock.acquire()
    await grant.release()
    async with other:
        await grant.release()
        assert await nodes.count() == 1


async def test_context_can_be_exited_in_another_task(lock: FencedLock, nodes: Nodes) -> None:
    """Async fixtures often run their teardown in a different task."""
    stack = AsyncExitStack()
    await asyncio.create_task(stack.enter_async_context(lock))
    assert await nodes.count() == 1
    await asyncio.create_task(stack.aclose())
    assert await nodes.count() == 0


async def test_exit_without_enter_raises(lock: FencedLock) -> None:
    async with lock:
        with pytest.raises(RuntimeError, match="not entered"):
            await asyncio.create_task(lock.__aexit__(None, None, None))


async def test_grant_cannot_be_pickled(lock: FencedLock) -> None:
    async with lock as grant:
        with pytest.raises(TypeError, match="delegate"):
            pickle.dumps(grant)


def test_two_event_loops_share_client_and_lock(lock: FencedLock, zk: zkfence.Client) -> None:
    holders = Holders()

    async def contend() -> None:
        async def once() -> None:
            async with lock as grant:
                await holders.work_async(grant)

        async with asyncio.TaskGroup() as group:
            for _ in range(50):
                group.create_task(once())

    async def main() -> None:
        await asyncio.gather(contend(), asyncio.to_thread(asyncio.run, contend()))

    asyncio.run(main())
    holders.check()
    assert len(holders.tokens) == 100


def test_aio_is_accessible_as_package_attribute() -> None:
    subprocess.run([sys.executable, "-c", "import zkfence; zkfence.aio.FencedLock"], check=True)
