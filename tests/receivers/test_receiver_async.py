"""The async receiver base class: cancellation, failures and diagnosis of rejected claims."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.tools.thread_limit import thread_limit
from zkfence_receivers import (
    MarkCorrupt,
    MemoryReceiver,
    ReceiverError,
    Refused,
    Reply,
    Request,
    StaleToken,
    Stamp,
    Token,
    TokenRegressed,
    aio,
)
from zkfence_receivers.words import Action, Stamps


class Grant:
    def __init__(self, token: int = 7) -> None:
        self._stamps = Stamps(Stamp(Token(token), "n/l", f"guid-{token}", op=1))

    def stamps(self, resource: str) -> Stamps:
        return self._stamps


class GatedStore(MemoryReceiver):
    """A store that blocks any write of ``b"slow"`` until the ``leave`` event is set."""

    def __init__(self) -> None:
        super().__init__()
        self.entered, self.leave = threading.Event(), threading.Event()

    def perform(self, request: Request) -> Reply:
        if request.payload == b"slow":
            self.entered.set()
            assert self.leave.wait(30)
        return super().perform(request)


@pytest.fixture
def gated() -> Iterator[GatedStore]:
    store = GatedStore()
    yield store
    store.leave.set()


def op(store: MemoryReceiver) -> int:
    mark = store.mark("r")
    assert mark is not None
    return mark.op


def test_cancelled_request_completes_before_next_request_starts(gated: GatedStore) -> None:
    async def main() -> None:
        handle = await aio.in_threads(gated).claim("r", Grant())
        slow = asyncio.create_task(handle.write(b"slow"))
        assert await asyncio.to_thread(gated.entered.wait, 30)
        next_write = asyncio.create_task(handle.write(b"next"))
        for _ in range(3):  # Repeated cancellation has no further effect.
            slow.cancel()
            await asyncio.sleep(0)
        assert not slow.done()
        assert not next_write.done()
        gated.leave.set()
        with pytest.raises(asyncio.CancelledError):
            await slow
        await next_write
        assert (gated._data["r"], op(gated)) == (b"next", 3)

    asyncio.run(main())


def test_request_cancelled_before_start_is_never_sent(gated: GatedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkfence_receivers._request_threads._MAX_THREADS", 1)

    async def main() -> None:
        store = aio.in_threads(gated)
        handle, other = await store.claim("r", Grant()), await store.claim("other", Grant(9))
        slow = asyncio.create_task(other.write(b"slow"))
        await asyncio.sleep(0)
        assert gated.entered.wait(30)
        waiting = asyncio.create_task(handle.write(b"cancelled"))
        while waiting.get_coro().cr_await is None:  # The task has not started yet.
            await asyncio.sleep(0)
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):  # Raised immediately, although the only thread is busy.
            await waiting
        gated.leave.set()
        await slow
        await handle.write(b"next")
        assert (gated._data["r"], op(gated)) == (b"next", 3)

    asyncio.run(main())


def test_cancelled_request_releases_lock_even_if_it_fails(gated: GatedStore) -> None:
    async def main() -> None:
        handle = await aio.in_threads(gated).claim("r", Grant())
        slow = asyncio.create_task(handle.write(b"slow"))
        assert await asyncio.to_thread(gated.entered.wait, 30)
        slow.cancel()
        gated._marks.clear()  # Make the pending write fail.
        gated.leave.set()
        with pytest.raises(asyncio.CancelledError):
            await slow
        with pytest.raises(MarkCorrupt):
            await handle.write(b"next")

    asyncio.run(main())


@pytest.mark.slow
def test_loop_shutdown_waits_for_running_request(gated: GatedStore) -> None:
    grant = Grant()

    async def main() -> None:
        handle = await aio.in_threads(gated).claim("r", grant)
        task = asyncio.create_task(handle.write(b"slow"))
        assert await asyncio.to_thread(gated.entered.wait, 30)
        threading.Timer(0.05, gated.leave.set).start()
        assert not task.done()

    asyncio.run(main())  # asyncio.run() cancels the pending task before it returns.
    assert gated._data["r"] == b"slow"
    gated.claim("r", grant).write(b"the turn is free")


class DiagnosingGrant(Grant):
    def __init__(self, token: int, diagnosis: Callable[[StaleToken], Refused]) -> None:
        super().__init__(token)
        self._diagnosis = diagnosis
        self.threads: list[int] = []

    def diagnose(self, error: StaleToken) -> Refused:
        self.threads.append(threading.get_ident())
        return self._diagnosis(error)


def regressed(error: StaleToken) -> Refused:
    return TokenRegressed(error.resource, error.stamp, error.mark)


@pytest.mark.parametrize("action", ["claim", "adopt"])
def test_rejected_claim_is_diagnosed_outside_event_loop(action: str) -> None:
    async def main() -> None:
        store = aio.in_threads(MemoryReceiver())
        await store.claim("r", Grant(9))
        for diagnosis, kind in ((regressed, TokenRegressed), (lambda error: error, StaleToken)):
            grant = DiagnosingGrant(7, diagnosis)
            with pytest.raises(Refused) as caught:
                await getattr(store, action)("r", grant)
            assert type(caught.value) is kind
            assert (caught.value.__cause__ is None) is (kind is StaleToken)
            assert len(grant.threads) == 1
            assert threading.get_ident() not in grant.threads
            await store.claim("other", grant)  # The request lock was released.

    asyncio.run(main())


def test_claim_is_rejected_without_diagnosis_at_a_thread_limit() -> None:
    class Native(aio.Receiver):
        async def mark(self, resource):
            return blocking.mark(resource)

        async def perform(self, request):
            return blocking.perform(request)

    async def main() -> None:
        with thread_limit(), pytest.raises(StaleToken):
            await Native().claim("r", DiagnosingGrant(7, regressed))

    blocking = MemoryReceiver()
    blocking.claim("r", Grant(9))
    asyncio.run(main())


def test_rejected_write_does_not_call_diagnose() -> None:
    async def main() -> None:
        store, grant = aio.in_threads(MemoryReceiver()), DiagnosingGrant(7, regressed)
        handle = await store.claim("r", grant)
        await store.claim("r", Grant(9))
        with pytest.raises(StaleToken):
            await handle.write(b"late")
        assert grant.threads == []

    asyncio.run(main())


def test_cancelled_diagnosis_releases_request_lock() -> None:
    entered, leave = threading.Event(), threading.Event()

    def slow_diagnosis(error: StaleToken) -> Refused:
        entered.set()
        leave.wait(30)
        return error

    async def main() -> None:
        store, grant = aio.in_threads(MemoryReceiver()), DiagnosingGrant(7, slow_diagnosis)
        await store.claim("r", Grant(9))
        claiming = asyncio.create_task(store.claim("r", grant))
        assert await asyncio.to_thread(entered.wait, 30)
        claiming.cancel()
        with pytest.raises(asyncio.CancelledError):
            await claiming
        leave.set()
        await store.claim("other", grant)

    asyncio.run(main())


def test_handle_of_expired_grant_sends_no_requests() -> None:
    expired = RuntimeError("over")
    state: list[Exception] = []

    def check() -> None:
        for error in state:
            raise error

    class ExpiringGrant:
        counter = Stamps(Stamp(Token(7), "n/l", "guid-7", op=1), check)

        def stamps(self, resource: str) -> Stamps:
            return self.counter

    class CountingStore(MemoryReceiver):
        performed = 0

        def perform(self, request: Request) -> Reply:
            self.performed += 1
            return super().perform(request)

    async def main() -> None:
        blocking, grant = CountingStore(), ExpiringGrant()
        store = aio.in_threads(blocking)
        handle = await store.claim("r", grant)
        state.append(expired)
        attempts: list[Callable[[], Any]] = [
            handle.read,
            lambda: handle.write(b"late"),
            handle.delete,
            lambda: store.claim("r", grant),
        ]
        for attempt in attempts:
            with pytest.raises(RuntimeError, match="over"):
                await attempt()
        assert blocking.performed == 1

    asyncio.run(main())


def test_reset_mark_raises_if_unsupported() -> None:
    class Minimal(aio.Receiver):
        def __init__(self) -> None:
            self._store = MemoryReceiver()

        async def mark(self, resource: str) -> Any:
            return self._store.mark(resource)

        async def perform(self, request: Request) -> Reply:
            return self._store.perform(request)

    async def main() -> None:
        async with Minimal() as store:
            await store.claim("r", Grant())
            with pytest.raises(ReceiverError, match="cannot reset marks"):
                await store.reset_mark("r", expect=Token(7), to=Token(6), reason="a test")

    asyncio.run(main())


def test_closing_async_wrapper_closes_blocking_receiver() -> None:
    class ClosingStore(MemoryReceiver):
        closed = 0

        def close(self) -> None:
            self.closed += 1

    async def main() -> None:
        blocking = ClosingStore()
        async with aio.in_threads(blocking) as store:
            await store.claim("r", Grant())
            assert (await store.perform(Request("r", Action.READ, Stamp(Token(7), "n/l", "guid-7")))).data is None
        assert blocking.closed == 1

    asyncio.run(main())


def test_in_threads_rejects_async_receiver() -> None:
    with pytest.raises(TypeError, match="blocking"):
        aio.in_threads(aio.in_threads(MemoryReceiver()))
