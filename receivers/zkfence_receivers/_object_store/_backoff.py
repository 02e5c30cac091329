"""Retry delays and deadlines for object store requests."""

import random
import time
from typing import Final

_INITIAL_DELAY: Final = 0.02  # seconds; doubles after each retry
_MAX_DELAY: Final = 2.0  # some stores allow only one write per object per second


class Backoff:
    """Exponential backoff with jitter, and one deadline for the whole request."""

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._delay = _INITIAL_DELAY

    @property
    def expired(self) -> bool:
        return time.monotonic() >= self._deadline

    def pause(self) -> None:
        remaining = max(0.0, self._deadline - time.monotonic())
        time.sleep(min(remaining, self._delay * random.uniform(0.5, 1.0)))  # noqa: S311
        self._delay = min(2 * self._delay, _MAX_DELAY)
