"""Limits how many connections an SQL receiver uses at once. Threads and tasks queue for a slot."""

from __future__ import annotations

import asyncio
import math
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import Final

from .._shared._fork import notice_fork, register_fork_hook
from ..words import StoreBusy

_DEFAULT_LIMIT: Final = 10
# The default limit can rise to this. Two processes then still stay below PostgreSQL's default of 100 connections.
_CEILING: Final = 40
_CHECK_INTERVAL: Final = 0.1  # seconds
# The limit rises after this many consecutive checks have found every block idle. Checks are counted instead of time, so
# that a pause of the whole process does not look like idleness.
_IDLE_CHECKS: Final = 5
# Seconds for which the limit stays normal after an extra connection has failed. This is shorter than the default
# idle_timeout, so that the limit can rise again before the server terminates blocks that are deadlocked.
_GROWTH_PAUSE: Final = 5.0
# Requests for one resource run one at a time in the database, so more connections would only wait for its mark.
_PER_RESOURCE: Final = 3


class Slot:
    def __init__(self, resources: Collection[str]) -> None:
        self.resources = resources
        self.in_use = False
        self.is_extra = False  # granted while the limit was raised; see `ConnectionLimit.wait_again`
        self.deadline = math.inf  # for all waits of a blocking request
        self.outer: Slot | None = None
        self.nested: set[Slot] = set()
        # A block replaces this with a function that returns whether it is open and not waiting for the server.
        self.is_idle: Callable[[], bool] = lambda: False


_current: Final[ContextVar[weakref.ref[Slot] | None]] = ContextVar("zkfence_slot", default=None)


class ConnectionLimit:
    """A FIFO semaphore for connections, in which one resource cannot take every slot.

    A request that is nested in another request, even of a different receiver, never waits. Waiting could deadlock,
    because the outer request may hold the last slot or a contended mark. A request keeps its slot when it reconnects.

    Waiting threads can also deadlock with the open blocks, if those need a thread of the same pool to continue, as in
    a FastAPI dependency. The default limit therefore rises while blocking requests wait and every block stays idle in
    the client. It falls back once nothing waits. A slow server never raises it. Blocks that are merely slow look
    the same as deadlocked ones, so a request must not fail just because the server rejects an extra connection.
    """

    def __init__(self, limit: int | None, timeout: float, *, enforced: bool = True) -> None:
        """Waiters raise `StoreBusy` after ``timeout`` seconds. If ``enforced`` is false, requests never wait."""
        if limit is not None and (type(limit) is not int or limit < 1):
            raise ValueError(f"max_connections must be an integer of at least 1, got {limit!r}")
        self._normal, self._ceiling = limit or _DEFAULT_LIMIT, limit or _CEILING
        self._per_resource = max(1, min(_PER_RESOURCE, self._normal - 1))
        self._timeout = timeout
        self._enforced = enforced
        self.reset_after_fork()
        register_fork_hook(self)

    def reset_after_fork(self) -> None:
        self._lock = threading.RLock()  # a signal handler or a finalizer may make a request
        self._taken: weakref.WeakSet[Slot] = weakref.WeakSet()  # weak, in case a signal interrupts the release
        self._waiting: dict[Slot, Callable[[], object]] = {}
        self.limit = self._normal
        self._idle_checks, self._checked = 0, -math.inf

    @contextmanager
    def slot(self, resources: Collection[str] = (), *, counted: bool = True) -> Iterator[Slot]:
        """Hold a slot for a request that locks the marks of ``resources``.

        Pass ``counted=False`` for the user's own connection. That takes no slot, but nested requests still do not wait.
        """
        slot = Slot(resources)
        try:
            if not self._enter(slot, counted):
                ready = threading.Event()
                self._queue(slot, ready.set)
                self._wait(slot, ready)
            yield slot
        finally:
            self._leave(slot)

    def wait_again(self, slot: Slot) -> None:
        """Give up an extra slot for which no connection could be opened, and wait at the front of the queue.

        A request with an extra slot must connect before it does anything else, so that it can still go back to waiting.
        Any failure to connect counts as a full server, because PostgreSQL reports its connection limits without an
        error code. If the server is in fact down, the request fails once it has a normal slot.
        """
        ready = threading.Event()
        with self._lock:
            self._taken.discard(slot)
            self.limit, self._idle_checks, self._checked = self._normal, 0, time.monotonic() + _GROWTH_PAUSE
            self._waiting = {slot: ready.set, **self._waiting}
            self._wake_waiters()
        self._wait(slot, ready)

    def _wait(self, slot: Slot, ready: threading.Event) -> None:
        slot.deadline = min(slot.deadline, time.monotonic() + self._timeout)
        # Every waiter polls, so in a long queue each does it less often.
        interval = _CHECK_INTERVAL * (1 + len(self._waiting) // _CEILING)
        while not ready.wait(min(interval, slot.deadline - time.monotonic())):
            if time.monotonic() >= slot.deadline:
                raise self._busy(slot.resources)
            self._grow_if_starved()

    @asynccontextmanager
    async def async_slot(self, resources: Collection[str] = (), *, counted: bool = True) -> AsyncIterator[None]:
        slot = Slot(resources)
        try:
            if not self._enter(slot, counted):
                ready, loop = asyncio.Event(), asyncio.get_running_loop()
                self._queue(slot, lambda: loop.call_soon_threadsafe(ready.set))
                try:
                    async with asyncio.timeout(self._timeout):
                        await ready.wait()
                except TimeoutError:
                    raise self._busy(resources) from None
            yield
        finally:
            self._leave(slot)

    def _enter(self, slot: Slot, counted: bool) -> bool:
        """Return whether the request may start now. This keeps FIFO order, as freed slots go to waiters first."""
        notice_fork()  # every request passes here before it takes a connection
        if (reference := _current.get()) and (outer := reference()) and outer.in_use:
            slot.outer = outer
            outer.nested.add(slot)
            return True
        # A flag marks the end of the request. Resetting the context variable would miss tasks that copied the context.
        slot.in_use = True
        _current.set(weakref.ref(slot))
        with self._lock:
            return not (counted and self._enforced) or self._take(slot)

    def _take(self, slot: Slot) -> bool:
        if len(self._taken) >= self.limit:
            return False
        if len(self._taken) >= self._per_resource:
            for name in slot.resources:
                if sum(name in other.resources for other in self._taken) >= self._per_resource:
                    return False
        slot.is_extra = self.limit > self._normal
        self._taken.add(slot)
        return True

    def _queue(self, slot: Slot, wake: Callable[[], object]) -> None:
        with self._lock:
            self._waiting[slot] = wake
            self._wake_waiters()

    def _leave(self, slot: Slot) -> None:
        slot.in_use = False
        if slot.outer is not None:
            slot.outer.nested.discard(slot)
        with self._lock:
            self._waiting.pop(slot, None)
            if slot in self._taken:
                self._taken.discard(slot)
                self._idle_checks = 0
            if not self._waiting:
                self.limit = self._normal
            self._wake_waiters()

    def _grow_if_starved(self) -> None:
        """Raise the limit if no slot was freed during several checks, and none of them found a request in progress."""
        with self._lock:
            if (now := time.monotonic()) < self._checked + _CHECK_INTERVAL:
                return
            taken = set(self._taken)
            idle = {slot for slot in taken if all(each.is_idle() for each in (slot, *slot.nested))}
            locked = {name for slot in idle for name in slot.resources}
            # A request for a mark that an idle block has locked waits for that block, not for the server.
            starved = len(taken) >= self.limit and not any(locked.isdisjoint(slot.resources) for slot in taken - idle)
            self._idle_checks, self._checked = self._idle_checks + 1 if starved else 0, now
            if self._idle_checks >= _IDLE_CHECKS:
                self._idle_checks, self.limit = 0, min(len(taken) + self._normal, self._ceiling)
                self._wake_waiters()

    def _wake_waiters(self) -> None:
        for slot in list(self._waiting):
            if len(self._taken) >= self.limit:
                return
            if self._take(slot):
                with suppress(RuntimeError):  # the waiter's event loop is closed
                    self._waiting.pop(slot)()

    def _busy(self, resources: Collection[str]) -> StoreBusy:
        resource = next(iter(resources), "")
        return StoreBusy(
            resource,
            f"{f'{resource!r}: ' if resource else ''}no connection became available within lock_timeout; nothing was "
            f"changed. The receiver uses at most {self.limit} connections, and {self._per_resource} for one resource. "
            "Shorten the transactions, look for a stalled one, or raise max_connections",
        )
