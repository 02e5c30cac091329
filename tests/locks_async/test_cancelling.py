"""Tests that cancellation at any point either deletes the contender's node or leaves the lock with its caller."""

import asyncio
import gc
import random
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any

import pytest

import zkfence
from tests.tools.holders import Holders
from zkfence import LockTimeout
from zkfence._core._operations import Children, Operation, Sync
from zkfence._session._kazoo import BatchResponse, KazooAdapter
from zkfence.aio import FencedLock, FencedSemaphore, Grant
from zkfence.testing import LocalEnsemble

from .conftest import CancelAt, Nodes, eventually


async def acquire_and_release(lock: Any) -> None:
    grant = await lock.acquire(timeout=60)
    await grant.release()


async def try_and_release(lock: Any) -> None:
    grant = await lock.try_acquire()
    if grant is not None:
        await grant.release()


async def enter(lock: Any) -> None:
    async with lock:
        pass


async def enter_acquisition(lock: Any) -> None:
    async with lock.acquire(timeout=60):
        pass


async def downgrade_and_release(lock: Any) -> None:
    grant = await lock.acquire(timeout=60)
    if grant.slot is None:
        grant = await grant.downgrade()
    await grant.release()


class Interrupt(BaseException):
    """A stand-in for KeyboardInterrupt."""


USES = [acquire_and_release, try_and_release, enter, enter_acquisition, downgrade_and_release]


@pytest.mark.parametrize("late", [False, True], ids=["while waiting", "on response"])
@pytest.mark.parametrize("held", [False, True], ids=["free", "held"])
@pytest.mark.parametrize("kind", [FencedLock, FencedSemaphore])
@pytest.mark.parametrize("use", USES)
async def test_cancellation_at_any_await_leaves_no_node(
    zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes, use: Callable[[Any], Coroutine[Any, Any, None]],
    kind: Any, held: bool, late: bool,
) -> None:  # fmt: skip
    options = {"permits": 1} if kind is FencedSemaphore else {}
    lock = kind(zk, "a", namespace=zkfence_namespace, **options)
    holders = kind(zk, "a", namespace=zkfence_namespace, **options)
    await (await holders.acquire()).release()

    cancelled, point = 0, 1
    for _ in range(100):
        grant = await asyncio.create_task(holders.acquire()) if held else None
        before = await nodes.count()
        interrupted = CancelAt(use(lock), point, late=late)
        task = asyncio.create_task(interrupted)
        if grant is not None:
            # Release only after the task has queued, so that waiting for the holder is also a cancellation point.
            while not task.done() and await nodes.count() == before:
                await asyncio.sleep(0.002)
            await grant.release()
        try:
            await task
        except asyncio.CancelledError:
            cancelled += 1
        await nodes.wait_for(0)
        if interrupted.happened:
            point += 1
        elif cancelled:
            break
        # In the remaining case, all responses were ready and it never suspended. Retry the same point.
    assert cancelled


@pytest.mark.parametrize("how", ["timeout", "wait_for", "group"])
async def test_asyncio_timeouts_and_task_groups_leave_no_node(
    lock: FencedLock, other: FencedLock, nodes: Nodes, how: str
) -> None:
    async with lock:
        if how == "timeout":
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await other.acquire()
        elif how == "wait_for":
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(other.acquire(), 0.1)
        else:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    for _ in range(5):
                        group.create_task(other.acquire())
                    await nodes.wait_for(6)
                    raise ValueError
        await nodes.wait_for(1)
    await (await other.acquire(timeout=60)).release()


@pytest.mark.slow
async def test_random_cancellations_leave_no_nodes(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    rng = random.Random(20240229)
    locks = [FencedLock(client, "a", namespace=zkfence_namespace) for client in (zk, other_zk)]
    await (await locks[0].acquire()).release()
    holders = Holders()
    cancelled = 0

    async def use(lock: FencedLock) -> None:
        while True:
            async with lock as grant:
                await holders.work_async(grant)

    async def contend(lock: FencedLock) -> None:
        nonlocal cancelled
        while cancelled < 500:
            task = asyncio.create_task(use(lock))
            await asyncio.sleep(rng.uniform(0, 0.3))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            cancelled += 1

    async with asyncio.TaskGroup() as group:
        for number in range(20):
            group.create_task(contend(locks[number % 2]))
    assert cancelled >= 500
    holders.check()
    await nodes.wait_for(0)
    for lock in locks:
        await (await lock.acquire(timeout=60)).release()


@pytest.mark.parametrize("late", [False, True], ids=["while waiting", "on response"])
async def test_cancelled_release_still_deletes_node(
    lock: FencedLock, other: FencedLock, nodes: Nodes, late: bool
) -> None:
    cancelled = False
    while not cancelled:  # retry if the response arrived before release() suspended
        grant = await asyncio.create_task(lock.acquire())
        try:
            await asyncio.create_task(CancelAt(grant.release(), 1, late=late))
        except asyncio.CancelledError:
            cancelled = True
    await nodes.wait_for(0)
    await grant.release()
    await (await other.acquire(timeout=60)).release()


@pytest.mark.parametrize("step", ["os.getpid", "zkfence._locks._grant_async.leave_now"])
async def test_interrupted_release_still_deletes_node(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def interrupt(*_: object) -> None:
        monkeypatch.undo()
        raise Interrupt

    grant = await lock.acquire()
    monkeypatch.setattr(step, interrupt)
    with pytest.raises(Interrupt):
        await grant.release()
    await nodes.wait_for(0)


async def test_interrupt_while_creating_grant_releases_lock(lock: FencedLock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The task must be able to acquire the lock again without a false WouldDeadlock."""

    def interrupt(*arguments: object, **options: object) -> None:
        monkeypatch.undo()
        raise Interrupt

    monkeypatch.setattr(Grant, "__init__", interrupt)
    with pytest.raises(Interrupt):
        await lock.acquire()
    async with lock.acquire(timeout=60) as grant:
        assert grant.token.sequence == 1


async def test_release_cancelled_during_outage_completes_later(
    zk: zkfence.Client, lock: FencedLock, nodes: Nodes, zkfence_ensemble: LocalEnsemble
) -> None:
    grant = await lock.acquire()
    (server,) = zkfence_ensemble.nodes
    server.pause()
    try:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await grant.release()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await lock.acquire()
    finally:
        server.resume()
    await nodes.wait_for(0)
    await (await lock.acquire(timeout=60)).release()


async def test_mass_cancellation_does_not_search_for_nodes(
    lock: FencedLock, other: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Searching for a node costs one read per contender. It is skipped if the create was not sent yet, or if its
    response is about to arrive.
    """
    sent: list[Operation] = []
    send = KazooAdapter.send

    def record(kazoo: KazooAdapter, operations: Sequence[Operation], *arguments: Any) -> BatchResponse:
        sent.extend(operations)
        return send(kazoo, operations, *arguments)

    async with other:
        await lock.try_acquire()
        tasks = [asyncio.create_task(lock.acquire()) for _ in range(600)]
        await nodes.wait_for_at_least(300)
        monkeypatch.setattr(KazooAdapter, "send", record)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await nodes.wait_for(1)
    assert not any(isinstance(operation, Children | Sync) for operation in sent)
    assert len(sent) <= 1500


def test_asyncio_run_shutdown_removes_waiters(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    async def main() -> Grant:
        grant = await lock.acquire()
        waiting = [asyncio.create_task(other.acquire()) for _ in range(20)]
        await nodes.wait_for(21)
        assert not any(task.done() for task in waiting)
        return grant

    grant = asyncio.run(main())
    asyncio.run(nodes.wait_for(1))
    asyncio.run(grant.release())
    asyncio.run(nodes.wait_for(0))


def run_until_queued(loop: asyncio.AbstractEventLoop, nodes: Nodes, number: int) -> None:
    loop.run_until_complete(nodes.wait_for(number))
    loop.run_until_complete(asyncio.sleep(0.05))


@pytest.mark.slow
@pytest.mark.parametrize("forgotten", [False, True])
def test_waiter_on_closed_loop_does_not_block_queue(
    lock: FencedLock, other: FencedLock, nodes: Nodes, forgotten: bool
) -> None:
    """The loop is closed with pending tasks, which are never cancelled or resumed."""
    closed = asyncio.new_event_loop()
    closed.set_exception_handler(lambda loop, context: None)  # silence the "task was pending" errors
    grant = closed.run_until_complete(lock.acquire())
    waiting: list[Any] = [closed.create_task(lock.acquire()) for _ in range(3)]
    run_until_queued(closed, nodes, 4)
    closed.run_until_complete(closed.shutdown_default_executor())
    closed.close()
    if forgotten:
        waiting.clear()
        gc.collect()

    async def main() -> None:
        await grant.release()
        await (await other.acquire(timeout=60)).release()
        await nodes.wait_for(0)

    asyncio.run(main())
    waiting.clear()
    gc.collect()  # finalize the tasks while the loop's exception handler is still set


@pytest.mark.slow
def test_closing_loop_with_requests_in_flight_is_harmless(
    lock: FencedLock, nodes: Nodes, zkfence_ensemble: LocalEnsemble, caplog: pytest.LogCaptureFixture
) -> None:
    asyncio.run(acquire_and_release(lock))
    closed = asyncio.new_event_loop()
    closed.set_exception_handler(lambda loop, context: None)
    (server,) = zkfence_ensemble.nodes
    server.pause()
    try:
        waiting = [closed.create_task(lock.acquire()) for _ in range(300)]
        closed.run_until_complete(asyncio.sleep(0.05))
        closed.close()
    finally:
        server.resume()

    async def main() -> None:
        await nodes.wait_for(0)
        await asyncio.gather(*(asyncio.create_task(acquire_and_release(lock)) for _ in range(50)))

    asyncio.run(main())
    assert not [record for record in caplog.records if record.levelname in ("ERROR", "CRITICAL")]
    waiting.clear()
    gc.collect()


async def test_interrupt_at_end_of_grant_block_still_releases(lock, nodes, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(Grant, "_loss", interrupt)
    with pytest.raises(KeyboardInterrupt):
        async with await lock.acquire():
            pass
    await nodes.wait_for(0)


async def test_cancellation_is_not_reported_as_timeout(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    async with lock:
        task = asyncio.create_task(other.acquire(timeout=60))
        await nodes.wait_for(2)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        with pytest.raises(LockTimeout):
            await other.acquire(timeout=0.1)
        await nodes.wait_for(1)


@pytest.mark.slow
async def test_cancelled_connect_leaves_no_session(zkfence_ensemble: LocalEnsemble) -> None:
    def sessions() -> int:
        return zkfence_ensemble.nodes[0]._send_command("cons").count("sid=0x")

    before = sessions()
    (server,) = zkfence_ensemble.nodes
    server.pause()
    try:
        task = asyncio.create_task(zkfence.aio.connect(zkfence_ensemble.hosts))
        await asyncio.sleep(0.1)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
    finally:
        server.resume()
    await asyncio.sleep(0.2)
    await eventually(lambda: sessions() <= before, "no session more than before")
