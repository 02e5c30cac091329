"""Worker process for test_signals that holds or waits for lock ``a`` in a chosen scenario until it is signalled.

Prints ``holding`` or ``waiting`` when it is ready, followed by the progress messages that the test expects.
"""

import asyncio
import contextlib
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

from kazoo.client import KazooClient

import zkfence
from zkfence import _signals

LONG_TIMEOUT = 10.0  # seconds; replaces shutdown timeouts that a stall could exceed, where the step must succeed


def report(text: str) -> None:
    """Print a line with one system call, so that it is safe to use from a signal handler."""
    os.write(sys.stdout.fileno(), f"{text}\n".encode())


def wait_for(event: Any) -> None:
    """Wait for the event in short intervals, so that a signal arriving just before a wait is still handled."""
    while not event.wait(0.2):
        pass


def wait_forever() -> None:
    wait_for(threading.Event())


class Worker:
    def __init__(self, hosts: str, namespace: str, session_timeout: float) -> None:
        self._hosts = hosts
        self._namespace = namespace
        self._session_timeout = session_timeout

    def connect(self) -> zkfence.Client:
        return zkfence.connect(self._hosts, session_timeout=self._session_timeout)

    def connect_stock(self) -> KazooClient:
        zk = KazooClient(self._hosts, timeout=self._session_timeout)
        zk.start()
        return zk

    def lock(self, client: KazooClient, name: str = "a") -> zkfence.FencedLock:
        return zkfence.FencedLock(client, name, namespace=self._namespace)

    def bare(self) -> None:
        """Hold the lock without a signal handler, as a control case."""
        with self.connect() as zk, self.lock(zk):
            report("holding")
            wait_forever()

    def holds(self, *signals: signal.Signals) -> None:
        with zkfence.exit_on_signals(*signals), self.connect() as zk, self.lock(zk):
            report("holding")
            wait_forever()

    def handles_more_signals(self) -> None:
        self.holds(signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

    def ignores_hangup(self) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        self.handles_more_signals()

    def never_closes(self) -> None:
        """Hold the lock without ever releasing it or closing the client."""
        zk = self.connect_stock()
        with zkfence.exit_on_signals():
            grant = self.lock(zk).acquire()
            report("holding")
            wait_forever()
        del grant

    def waits(self) -> None:
        with zkfence.exit_on_signals(), self.connect() as zk:
            report("waiting")
            self.lock(zk).acquire()

    def acquires_and_releases(self) -> None:
        with zkfence.exit_on_signals(), self.connect() as zk:
            lock = self.lock(zk)
            lock.acquire().release()
            report("holding")
            while True:
                with lock:
                    pass

    def busy_in_finalizer(self) -> None:
        class Garbage:
            def __del__(self) -> None:
                report("holding")
                for _ in range(50):
                    time.sleep(0.01)

        with zkfence.exit_on_signals(), self.connect() as zk, self.lock(zk):
            Garbage()
            while True:
                time.sleep(0.01)

    def finishes_its_step(self) -> None:
        with zkfence.exit_on_signals(interrupt=False) as stopping, self.connect() as zk:
            with self.lock(zk):
                report("holding")
                wait_for(stopping)
                report("finished")
            report("released")

    def overruns(self) -> None:
        _signals._UNWIND_TIMEOUT = LONG_TIMEOUT
        with zkfence.exit_on_signals(grace=0.3, interrupt=False), self.connect() as zk, self.lock(zk):
            report("holding")
            try:
                wait_forever()
            finally:
                report("unwound")

    def pool(self) -> None:
        with (
            zkfence.exit_on_signals() as stopping,
            self.connect() as zk,
            ThreadPoolExecutor(4) as pool,
        ):

            def work(name: str) -> None:
                with self.lock(zk, name):
                    all_hold.wait()
                    stopping.wait()

            all_hold = threading.Barrier(5)
            for name in "abcd":
                pool.submit(work, name)
            all_hold.wait()
            report("holding")
            wait_forever()

    def stuck_thread(self, grace: float = 0.3) -> None:
        """Hold the lock in a non-daemon thread that ignores the shutdown request."""
        zk = self.connect()

        def work() -> None:
            with self.lock(zk) as grant:
                report("holding")
                grant.lost.wait()
                report("lost")
                wait_forever()

        with zkfence.exit_on_signals(grace=grace):
            threading.Thread(target=work).start()
            wait_forever()

    def stuck_thread_with_infinite_grace(self) -> None:
        try:
            self.stuck_thread(grace=math.inf)
        finally:
            report("unwound")

    def hosted(self) -> None:
        """Simulate a host application that has its own signal handler and decides when to exit."""
        signalled = threading.Event()

        def handler(signum: int, frame: FrameType | None) -> None:
            report("host handler ran")
            threading.Thread(target=signalled.set).start()

        signal.signal(signal.SIGTERM, handler)
        with self.connect() as zk, self.lock(zk):
            with zkfence.exit_on_signals() as stopping:
                report("holding")
                wait_for(stopping)
                wait_for(signalled)
            assert signal.getsignal(signal.SIGTERM) is handler

    def lingering_host(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: report("host handler ran"))
        grant = self.lock(self.connect()).acquire()
        with zkfence.exit_on_signals(grace=0.3):
            report("holding")
            wait_for(grant.lost)
        time.sleep(1.5)  # Sleep past the forced exit that would occur if the application had no signal handler.
        report("host continues")

    def swallowed(self) -> None:
        """Raise SIGTERM while kazoo writes to its wakeup socket, where it swallows exceptions."""

        class Socket:
            def __init__(self, socket: Any) -> None:
                self._socket = socket
                self._sent = False

            def send(self, data: bytes) -> None:
                self._socket.send(data)
                if not self._sent:
                    self._sent = True
                    signal.raise_signal(signal.SIGTERM)

            def __getattr__(self, name: str) -> Any:
                return getattr(self._socket, name)

        zk = self.connect_stock()
        with zkfence.exit_on_signals(), self.lock(zk):
            report("holding")
            zk._connection._write_sock = Socket(zk._connection._write_sock)
            zk.exists("/")
            wait_forever()

    def forks(self) -> None:
        """Fork and terminate a child, which inherits the parent's signal handlers but none of its locks."""
        with zkfence.exit_on_signals(), self.connect() as zk, self.lock(zk):
            reader, writer = os.pipe()
            child = os.fork()
            if child == 0:
                os.write(writer, b"!")  # Python drops signals that arrive before fork() returns
                wait_forever()
            os.read(reader, 1)
            os.kill(child, signal.SIGTERM)
            _, status = os.waitpid(child, 0)
            report(f"child ended by {os.WTERMSIG(status) if os.WIFSIGNALED(status) else status}")
            report("holding")
            wait_forever()

    def task(self, **options: Any) -> None:
        async def main() -> None:
            async with zkfence.exit_on_signals(**options) as stopping:
                with self.connect() as zk:
                    grant = await asyncio.to_thread(self.lock(zk).acquire)
                    try:
                        report("holding")
                        await (asyncio.Event().wait() if options.get("interrupt", True) else stopping.wait())
                    finally:
                        await asyncio.to_thread(grant.release)
                        report("released")

        asyncio.run(main())

    def uninterrupted_task(self) -> None:
        self.task(interrupt=False)

    def overrunning_task(self) -> None:
        _signals._UNWIND_TIMEOUT = LONG_TIMEOUT

        async def main() -> None:
            async with zkfence.exit_on_signals(grace=0.3, interrupt=False):
                with self.connect() as zk:
                    grant = await asyncio.to_thread(self.lock(zk).acquire)
                    report("holding")
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.Event().wait()
                    report("lost" if grant.lost.is_set() else "held")

        asyncio.run(main())


def main(scenario: str, hosts: str, namespace: str, session_timeout: str) -> None:
    _signals._SERVER_TIMEOUT = _signals._CLOSE_TIMEOUT = LONG_TIMEOUT
    work: Callable[[], None] = getattr(Worker(hosts, namespace, float(session_timeout)), scenario)
    work()


if __name__ == "__main__":
    main(*sys.argv[1:])
