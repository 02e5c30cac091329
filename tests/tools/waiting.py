"""Polling and timing helpers that tolerate a heavily loaded machine."""

import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar, Final, Self

from zkfence_receivers.testing._wait import wait_until

TIMEOUT: Final = 60.0  # seconds; only reached by failing tests


def eventually(condition: Callable[[], object], what: str, within: float = TIMEOUT, *, every: float = 0.01) -> None:
    assert wait_until(condition, within, every=every), f"not within {within:g} s: {what}"


def eventually_raises[E: Exception](error: type[E], match: str, call: Callable[[], object]) -> E:
    """Retry ``call``, which must always raise ``error``, until the message matches. Return that exception.

    On a loaded machine, a call with a short timeout can expire before it detects the expected cause.
    """
    found: list[E] = []

    def matches() -> bool:
        try:
            call()
        except error as caught:
            found.append(caught)
            return re.search(match, str(caught)) is not None
        raise AssertionError(f"it did not raise {error.__name__}")

    assert wait_until(matches, TIMEOUT), f"it never says {match!r}: {found[-1]}"
    return found[-1]


class Stopwatch:
    """Measures elapsed time, excluding periods in which the process was stopped or starved of CPU.

    A thread polls the clock. If it wakes late, the delay is added to ``stall_time`` instead of ``seconds``.
    """

    _POLL_INTERVAL: ClassVar = 0.01
    _MAX_STEP: ClassVar = 0.05  # maximum seconds counted per poll

    def __init__(self) -> None:
        self.seconds = 0.0
        self._stall_time = 0.0
        self._last = time.monotonic()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._count, name="stopwatch")

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._thread.join()

    @property
    def stall_time(self) -> float:
        return self._stall_time + max(time.monotonic() - self._last - self._MAX_STEP, 0.0)

    def _count(self) -> None:
        self._last, is_stopped = time.monotonic(), False
        while not is_stopped:
            is_stopped = self._stopped.wait(self._POLL_INTERVAL)
            now = time.monotonic()
            self.seconds += min(now - self._last, self._MAX_STEP)
            self._stall_time += max(now - self._last - self._MAX_STEP, 0.0)
            self._last = now


@contextmanager
def time_limit(at_most: float) -> Iterator[None]:
    """Assert that the block takes less than ``at_most`` seconds, as measured by a `Stopwatch`."""
    watch = Stopwatch()
    try:
        with watch:
            yield
    finally:  # the limit also applies to a block that is expected to raise
        assert watch.seconds < at_most
