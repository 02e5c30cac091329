"""Deterministic races: pause one client's request at a chosen line of Python while another client's request runs.

This exposes receivers that check and write in two separate steps, without relying on timing. Receivers that do both
atomically in the server, or under a lock, are unaffected.
"""

from __future__ import annotations

import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any, Final, TypeVar

T = TypeVar("T")
S = TypeVar("S")

_OWN: Final = str(Path(__file__).parent)
_PYTHONS: Final = (sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"))
_PACKAGES: Final = (sysconfig.get_path("purelib"), sysconfig.get_path("platlib"))  # may be inside the stdlib path
# Standard library modules that can access a store through files, sockets or databases.
_WAYS_OUT: Final = frozenset({"_io", "_socket", "_sqlite3", "_ssl", "fcntl", "mmap", "posix", "select", "sqlite3"})
_PATIENCE: Final = (0.01, 0.25)  # minimum and maximum seconds to wait for the other client, which may be blocked
_LAST_PATIENCE: Final = 5.0  # upper limit if the other client is runnable but the machine is overloaded
_THREADS: Final = Path("/proc/self/task")


@cache
def _is_of_receiver(file: str) -> bool:
    """Return whether ``file`` may be receiver code, rather than the standard library, this suite or generated code."""
    if file.startswith(("<", _OWN)):
        return False
    return file.startswith(_PACKAGES) or not file.startswith(_PYTHONS)


def _may_reach_a_store(function: Any) -> bool:
    """Return whether a C function may perform I/O on the store."""
    module = getattr(function, "__module__", None) or type(getattr(function, "__self__", None)).__module__
    root = module.partition(".")[0]
    return root in _WAYS_OUT or root not in sys.stdlib_module_names


def _evenly(steps: Sequence[int], most: int) -> list[int]:
    """Return up to ``most`` evenly spaced items of ``steps``, including the first and the last."""
    count = min(len(steps), most)
    return [steps[number * (len(steps) - 1) // max(1, count - 1)] for number in range(count)]


def _others_are_at_work() -> bool:
    """Return whether another thread of this process is running or runnable. Always false outside Linux."""
    me = str(threading.get_native_id())
    for thread in _THREADS.iterdir() if _THREADS.is_dir() else ():
        with suppress(OSError):  # the thread has just exited
            if thread.name != me and (thread / "stat").read_text().rpartition(") ")[2].startswith("R"):
                return True
    return False


class Stepper:
    """Runs a slow and a fast client in two threads, and counts the lines of receiver code that the slow one executes.

    Create the slow client inside `watching`, so that any threads that it starts are traced too.
    """

    def __init__(self) -> None:
        self._fast = ThreadPoolExecutor(1)
        self._fast.submit(int).result()  # start the thread now, so that it is not traced
        self._patience = _PATIENCE[1]
        self._counting = False
        self._steps = 0
        self._after_calls: set[int] = set()
        self._stop_at = 0
        self._meanwhile: Callable[[], object] = lambda: None
        with self.watching():
            self._slow = ThreadPoolExecutor(1)
            self._slow.submit(int).result()

    def close(self) -> None:
        self._slow.shutdown()
        self._fast.shutdown()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Trace the threads that are started inside the block."""
        before = threading.gettrace(), threading.getprofile()
        threading.settrace(self._trace)
        threading.setprofile(self._profile)
        try:
            yield
        finally:
            threading.settrace(before[0])
            threading.setprofile(before[1])

    def prepare(self, work: Callable[[], T]) -> T:
        """Run ``work`` in the slow thread without counting its lines."""
        return self._slow.submit(work).result()

    def measure(self, fast: Callable[[], object]) -> None:
        """Set the timeout for the fast client to a multiple of its uncontended run time."""
        started = time.monotonic()
        self._fast.submit(fast).result()
        shortest, longest = _PATIENCE
        self._patience = min(max(shortest, 5 * (time.monotonic() - started)), longest)

    def stops(self, slow: Callable[[], object], most: int) -> list[int]:
        """Return up to ``most`` steps at which to pause ``slow``.

        Half of them directly follow a possible call to the store, because a race window starts there and may be one
        line among hundreds. The others are evenly spaced.
        """
        self._run(slow, 0)
        after_calls = _evenly(sorted(step for step in self._after_calls if step <= self._steps), most // 2)
        return sorted({*after_calls, *_evenly(range(1, self._steps + 1), most - len(after_calls))})

    def interleave(self, slow: Callable[[], S], fast: Callable[[], T], step: int) -> tuple[S, T]:
        """Run ``slow``, pausing it before line ``step`` until ``fast`` finishes or appears to be blocked.

        If ``slow`` never reaches that line, ``fast`` runs after it.
        """
        running: list[Future[T]] = []

        def meanwhile() -> None:
            running.append(self._fast.submit(fast))
            last = time.monotonic() + _LAST_PATIENCE
            while wait(running, self._patience).not_done and _others_are_at_work() and time.monotonic() < last:
                pass

        self._meanwhile = meanwhile
        first = self._run(slow, step)
        if not running:
            meanwhile()
        return first, running[0].result()

    def _run(self, slow: Callable[[], S], stop_at: int) -> S:
        self._steps, self._stop_at, self._after_calls = 0, stop_at, set()

        def counted() -> S:
            self._counting = True
            try:
                return slow()
            finally:
                self._counting = False

        return self._slow.submit(counted).result()

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        return self._trace_lines if _is_of_receiver(frame.f_code.co_filename) else None

    def _trace_lines(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line" and self._counting:
            self._steps += 1
            if self._steps == self._stop_at:
                self._meanwhile()
        return self._trace_lines

    def _profile(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "c_return" and self._counting and not self._stop_at and _may_reach_a_store(argument):
            self._after_calls.add(self._steps + 1)
