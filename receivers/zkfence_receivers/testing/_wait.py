"""Polling with a timeout."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(condition: Callable[[], T], timeout: float, *, every: float = 0.02) -> T:
    """Poll ``condition`` until it returns a true value or ``timeout`` seconds have passed. Return its last result.

    The condition is always checked once after the deadline, so that a slow machine does not cause a false timeout.
    """
    deadline = time.monotonic() + timeout
    while True:
        late = time.monotonic() >= deadline
        answer = condition()
        if answer or late:
            return answer
        time.sleep(every)
