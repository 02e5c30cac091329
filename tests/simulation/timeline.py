"""An event queue in virtual time. The clock advances only by jumping to the next scheduled event."""

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any


class Timeline:
    def __init__(self) -> None:
        self.now = 0.0
        self._due: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._count = 0

    def after(self, delay: float, action: Callable[..., object], *arguments: Any) -> None:
        self._count += 1  # breaks ties in FIFO order
        heappush(self._due, (self.now + delay, self._count, action, arguments))

    def run(self, before_each: Callable[[], object]) -> None:
        """Run events until the queue is empty."""
        due = self._due
        while due:
            self.now, _, action, arguments = heappop(due)
            before_each()
            action(*arguments)
