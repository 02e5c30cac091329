"""`aio.in_threads` gives each receiver its own bounded threads."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.thread_limit import thread_limit
from tests.tools.waiting import eventually
from zkfence import can_retry
from zkfence_receivers import MemoryReceiver, Stamp, StoreFailed, aio


class Gated(MemoryReceiver):
    def __init__(self):
        super().__init__()
        self.gate, self.threads = threading.Event(), set()

    def mark(self, resource):
        self.threads.add(threading.current_thread())
        assert self.gate.wait(60)


def test_requests_have_64_threads_and_leave_the_loops_executor_free():
    blocking = Gated()
    store = aio.in_threads(blocking)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        requests = asyncio.gather(*(store.mark("r") for _ in range(70)))
        await asyncio.sleep(0)
        await asyncio.to_thread(eventually, lambda: len(blocking.threads) >= 64, "the requests run concurrently")
        blocking.gate.set()
        await requests
        await store.aclose()
        await store.aclose()

    asyncio.run(main())
    assert len(blocking.threads) == 64
    eventually(lambda: not any(each.is_alive() for each in blocking.threads), "the threads have ended")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_starts_its_own_threads():
    store = aio.in_threads(MemoryReceiver())
    for _ in range(3):  # leaves an idle thread
        asyncio.run(store.mark("r"))
    if not (child := os.fork()):
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(60)
            asyncio.run(store.mark("r"))
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    asyncio.run(store.aclose())


def test_write_that_fails_at_a_thread_limit_is_never_applied():
    blocking = Gated()
    store = aio.in_threads(blocking)

    async def main():
        with thread_limit(spare=1):
            busy = asyncio.create_task(store.mark("r"))
            await asyncio.sleep(0)
            with pytest.raises(StoreFailed, match="no thread could start") as raised:
                await store.apply_stamped("r", b"failed", Stamp(1, op=1))
            assert can_retry(raised.value)
            blocking.gate.set()
            await busy
        await store.apply_stamped("next", b"applied", Stamp(1, op=1))
        await store.aclose()

    asyncio.run(main())
    eventually(lambda: not any(each.is_alive() for each in blocking.threads), "the thread has emptied its queue")
    assert (blocking.size("r"), blocking.size("next")) == (None, 7)


def test_write_that_another_thread_takes_at_a_thread_limit_succeeds(monkeypatch):
    """The executor queues a request first, so a thread can finish it before the start of a new one fails."""
    blocking = Gated()
    store = aio.in_threads(blocking)

    def fail_late(thread):
        blocking.gate.set()
        eventually(lambda: blocking.size("r") == 3, "the other thread has applied the write")
        raise RuntimeError("can't start new thread")

    async def main():
        busy = asyncio.create_task(store.mark("r"))
        await asyncio.sleep(0)
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", fail_late)
            await store.apply_stamped("r", b"new", Stamp(1, op=1))
        await busy
        await store.aclose()

    asyncio.run(main())
