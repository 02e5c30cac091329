"""A critical section that detects violations of mutual exclusion."""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from zkfence import Token
from zkfence._locks._grant_base import GrantBase

# Without a pause, the GIL or the event loop would serialize the sections even without a lock. The pause only exposes
# violations: correct runs do not depend on its length.
PAUSE: Final = 0.002


class Holders:
    """Checks mutual exclusion per lock or semaphore slot. Call `work` while holding a grant, and `check` at the end."""

    def __init__(self) -> None:
        self.tokens: list[Token] = []  # in the order of entry
        self._mutex = threading.Lock()
        self._inside: defaultdict[object, list[bool]] = defaultdict(list)  # whether each holder is a reader
        self._highest: defaultdict[object, int] = defaultdict(int)
        self._last_writer: defaultdict[object, int] = defaultdict(int)
        self._overlaps: list[str] = []
        self._out_of_order: list[str] = []

    def work(self, *grants: GrantBase, shared: bool = False) -> None:
        with self._section(grants, shared):
            time.sleep(PAUSE)

    async def work_async(self, *grants: GrantBase) -> None:
        with self._section(grants, shared=False):
            await asyncio.sleep(PAUSE)

    def check(self) -> None:
        assert self.tokens, "the lock was never held"
        assert not self._overlaps, f"two held at once: {self._overlaps[:3]}"
        assert not self._out_of_order, f"tokens did not increase: {self._out_of_order[:3]}"

    @contextmanager
    def _section(self, grants: Sequence[GrantBase], shared: bool) -> Iterator[None]:
        tokens = {(grant.lock_name, grant.slot): grant.token for grant in grants}
        with self._mutex:
            for lock, token in tokens.items():
                if not all(shared and other for other in self._inside[lock]):
                    self._overlaps.append(f"{token.dotted} of {lock}")
                if token <= (self._last_writer if shared else self._highest)[lock]:
                    self._out_of_order.append(f"{token.dotted} of {lock}")
                self._inside[lock].append(shared)
                self._highest[lock] = max(self._highest[lock], token)
                if not shared:
                    self._last_writer[lock] = token
                self.tokens.append(token)
        try:
            yield
        finally:
            with self._mutex:
                for lock in tokens:
                    self._inside[lock].remove(shared)
