"""Polling with a timeout."""

import time
from collections.abc import Callable


def wait_until[T](condition: Callable[[], T], timeout: float, *, every: float = 0.02) -> T:
    """Poll ``condition`` until it returns a true value or ``timeout`` seconds have passed. Return its last result.

    The condition is always checked once after the deadline, so that a slow machine does not cause a false timeout.
    """
    deadline = time.monotonic() + timeout
    while True:
        expired = time.monotonic() >= deadline
        result = condition()
        if result or expired:
            return result
        time.sleep(every)
