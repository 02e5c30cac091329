"""A grant's request lock serializes requests from threads and tasks, and raises instead of deadlocking on reentry."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager

import pytest

from zkfence_receivers import MemoryReceiver, Stamp, Token, TurnHeld, aio
from zkfence_receivers._receiver_async import turn_of
from zkfence_receivers.words import Stamps


class Grant:
    def __init__(self) -> None:
        self.counter = Stamps(Stamp(Token(7), "n/l", "guid-7", op=1))

    def stamps(self, resource: str) -> Stamps:
        return self.counter


@contextmanager
def block(grant: Grant) -> Iterator[None]:
    """Hold the grant's request lock, as a transaction or pipeline does."""
    with grant.counter.turn:
        yield


@asynccontextmanager
async def task_block(grant: Grant) -> AsyncIterator[None]:
    async with turn_of(grant.counter):
        yield


def data(store: MemoryReceiver) -> bytes | None:
    return store._data.get("r")


def test_nested_request_raises_instead_of_deadlocking() -> None:
    store, grant = MemoryReceiver(), Grant()
    handle = store.claim("r", grant)
    attempts: list[Callable[[], object]] = [
        lambda: handle.write(b"wrong"),
        handle.delete,
        lambda: store.claim("r", grant),
        lambda: store.adopt("r", grant),
        lambda: block(grant).__enter__(),
        grant.counter.check_turn,
    ]
    with block(grant):
        for attempt in attempts:
            with pytest.raises(TurnHeld, match=r"0\.7") as caught:
                attempt()
            assert caught.value.token == 7
        store.claim("other", Stamp(Token(8), op=1)).write(b"another grant's, on another resource")
    assert data(store) is None
    handle.write(b"after it")
    assert data(store) == b"after it"
    mark = store.mark("r")
    assert mark is not None
    assert mark.op == 2, "rejected requests must not consume an op"


def test_other_thread_waits_for_request_lock() -> None:
    store, grant = MemoryReceiver(), Grant()
    handle = store.claim("r", grant)
    with ThreadPoolExecutor(1) as pool:
        with block(grant):
            writing = pool.submit(handle.write, b"later")
            assert not writing.done()
            store.apply_stamped("r", b"from the block", grant.counter.take())
        writing.result(60)
    assert data(store) == b"later"


def test_exception_in_block_releases_request_lock() -> None:
    store, grant = MemoryReceiver(), Grant()
    handle = store.claim("r", grant)
    with pytest.raises(ZeroDivisionError), block(grant):
        raise ZeroDivisionError
    with ThreadPoolExecutor(1) as pool:
        pool.submit(handle.write, b"from another thread").result(60)
    handle.write(b"from this one")


def test_nested_async_request_raises_instead_of_deadlocking() -> None:
    async def main() -> None:
        blocking, grant = MemoryReceiver(), Grant()
        store = aio.in_threads(blocking)
        handle, sync_handle = await store.claim("r", grant), blocking.claim("r", grant)
        attempts: list[Callable[[], Coroutine[object, object, object]]] = [
            lambda: handle.write(b"wrong"),
            handle.delete,
            lambda: store.claim("r", grant),
            lambda: asyncio.create_task(task_block(grant).__aenter__()),  # type: ignore[arg-type, return-value]
            lambda: asyncio.wait_for(handle.write(b"wrong"), 60),
            lambda: asyncio.gather(handle.delete()),  # type: ignore[return-value]
            lambda: asyncio.to_thread(sync_handle.write, b"wrong"),
        ]
        async with task_block(grant):
            for attempt in attempts:
                with pytest.raises(TurnHeld):
                    await attempt()
            with pytest.raises(TurnHeld):
                sync_handle.write(b"wrong")
            assert await handle.read() is None
        await handle.write(b"after it")
        sync_handle.write(b"after it, too")
        assert data(blocking) == b"after it, too"

    asyncio.run(main())


def test_task_started_under_request_lock_can_write_after_release() -> None:
    async def main() -> None:
        blocking, grant = MemoryReceiver(), Grant()
        handle = await aio.in_threads(blocking).claim("r", grant)
        block_exited = asyncio.Event()

        async def write_later() -> None:
            await block_exited.wait()
            await handle.write(b"later")

        async with task_block(grant):
            task = asyncio.create_task(write_later())
        block_exited.set()
        await task
        assert data(blocking) == b"later"

    asyncio.run(main())


def test_tasks_acquire_request_lock_in_fifo_order() -> None:
    async def main() -> None:
        blocking, grant = MemoryReceiver(), Grant()
        handle = await aio.in_threads(blocking).claim("r", grant)
        entered, leave = asyncio.Event(), asyncio.Event()

        async def hold() -> None:
            async with task_block(grant):
                entered.set()
                await leave.wait()

        holding = asyncio.create_task(hold())
        await entered.wait()
        writing = [asyncio.create_task(handle.write(b"%d" % number)) for number in range(5)]
        await asyncio.sleep(0)
        assert data(blocking) is None
        writing[2].cancel()
        leave.set()
        await holding
        results = await asyncio.gather(*writing, return_exceptions=True)
        assert [type(result) for result in results if result is not None] == [asyncio.CancelledError]
        assert data(blocking) == b"4"
        mark = blocking.mark("r")
        assert mark is not None
        assert mark.op == 5, "the cancelled request must not consume an op"

    asyncio.run(main())


def test_request_lock_is_shared_across_loops_and_threads() -> None:
    blocking, grant = MemoryReceiver(), Grant()
    sync_handle = blocking.claim("r", grant)
    in_flight: list[int] = []
    perform = blocking.perform

    def perform_exclusively(*arguments: object) -> object:
        in_flight.append(1)
        assert len(in_flight) == 1
        try:
            return perform(*arguments)  # type: ignore[arg-type]
        finally:
            in_flight.pop()

    blocking.perform = perform_exclusively  # type: ignore[method-assign, assignment]

    async def write() -> None:
        handle = await aio.in_threads(blocking).claim("r", grant)
        await asyncio.gather(*[handle.write(b"task") for _ in range(20)])

    with ThreadPoolExecutor(3) as pool:
        runs = [pool.submit(asyncio.run, write()) for _ in range(2)]
        runs.append(pool.submit(lambda: [sync_handle.write(b"thread") for _ in range(20)]))
        for run in runs:
            run.result(60)
    mark = blocking.mark("r")
    assert mark is not None
    assert mark.op == 63


def test_asyncio_run_under_request_lock_raises_instead_of_deadlocking() -> None:
    blocking, grant = MemoryReceiver(), Grant()
    blocking.claim("r", grant)

    async def claim() -> None:
        await aio.in_threads(blocking).claim("r", grant)

    with block(grant), pytest.raises(TurnHeld):
        asyncio.run(claim())
    asyncio.run(claim())


def test_task_waiting_for_request_lock_can_be_cancelled() -> None:
    async def main() -> None:
        blocking, grant = MemoryReceiver(), Grant()
        handle = await aio.in_threads(blocking).claim("r", grant)
        entered, leave = threading.Event(), threading.Event()

        def hold() -> None:
            with block(grant):
                entered.set()
                leave.wait(30)

        holding = asyncio.create_task(asyncio.to_thread(hold))
        assert await asyncio.to_thread(entered.wait, 30)
        try:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await handle.write(b"wrong")
        finally:
            leave.set()
        await holding
        await handle.write(b"right")

    asyncio.run(main())
