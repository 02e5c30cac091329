"""`aio.in_threads` gives each receiver its own bounded threads."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import MemoryReceiver, aio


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
