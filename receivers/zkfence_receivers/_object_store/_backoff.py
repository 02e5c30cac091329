"""Backoff: how long a request goes on."""

from __future__ import annotations

import random
import time
from typing import Final

_FIRST_PAUSE: Final = 0.02  # seconds: doubles …
_LAST_PAUSE: Final = 2.0  # … up to this: some stores take one write of an object in a second


class Backoff:
    """One deadline for the whole of a request, and pauses that grow, with jitter."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._pause = _FIRST_PAUSE

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self._deadline

    def pause(self) -> None:
        """Wait a little, not past the deadline."""
        left = max(0.0, self._deadline - time.monotonic())
        time.sleep(min(left, self._pause * random.uniform(0.5, 1.0)))  # noqa: S311
        self._pause = min(2 * self._pause, _LAST_PAUSE)
