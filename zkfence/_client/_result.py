"""A lock-free implementation of kazoo's asynchronous result."""

import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Queue
from typing import Any, Final, Protocol

from kazoo.handlers.threading import KazooTimeoutError

from .._logging import get_logger

_log: Final = get_logger()


class Completions(Protocol):
    """The part of the handler that runs user callbacks in a separate thread."""

    completion_queue: Queue[Any]

    @property
    def running(self) -> bool: ...


class Result:
    """The value or exception of one request. Implements kazoo's ``IAsyncResult``.

    Every request creates one, so it uses only atomic operations instead of a lock. A waiter registers *before* it
    checks for the response, and the response is stored *before* waiters are woken, so no wakeup is lost. The same holds
    for callbacks.

    If ``is_internal`` is set, the callbacks never block, and run inline instead of in the completion thread.
    """

    __slots__ = ("_callbacks", "_error", "_handler", "_ready", "_waiters", "is_internal", "value")

    def __init__(self, handler: Completions) -> None:
        self.value: Any = None
        self.is_internal = False
        self._handler = handler
        self._error: BaseException | None = None
        self._ready = False
        self._waiters: deque[Any] = deque()
        self._callbacks: deque[Callable[[Any], object]] = deque()

    def ready(self) -> bool:
        return self._ready

    def successful(self) -> bool:
        return self._ready and self._error is None

    @property
    def exception(self) -> BaseException | None:
        return self._error

    def set(self, value: Any = None) -> None:
        self.value = value
        self._error = None
        self._finish()

    def set_exception(self, exception: BaseException) -> None:
        self._error = exception
        self._finish()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Return the value or raise the exception. Raises KazooTimeoutError after ``timeout`` seconds."""
        if not (self._ready or (block and self.wait(timeout))):
            raise KazooTimeoutError
        if self._error is not None:
            raise self._error
        return self.value

    def get_nowait(self) -> Any:
        return self.get(block=False)

    def wait(self, timeout: float | None = None) -> bool:
        if not self._ready:
            # Look up threading.Lock on each call instead of binding it on import. gevent may patch it after the import,
            # and waiting on an unpatched lock would block all greenlets.
            waiter = threading.Lock()
            waiter.acquire()
            self._waiters.append(waiter)
            if not self._ready:
                waiter.acquire(timeout=-1 if timeout is None else max(timeout, 0))
        return self._ready

    def rawlink(self, callback: Callable[[Any], object]) -> None:
        """Call ``callback(self)`` in the handler's completion thread when the result is ready."""
        if callback not in self._callbacks:
            self._callbacks.append(callback)
        if self._ready:
            self._call_back()

    def unlink(self, callback: Callable[[Any], object]) -> None:
        """Remove ``callback``, unless it has already been dispatched."""
        with suppress(ValueError):
            self._callbacks.remove(callback)

    def _finish(self) -> None:
        self._ready = True
        if self._callbacks:
            self._call_back()
        waiters = self._waiters
        while waiters:
            waiters.popleft().release()

    def _call_back(self) -> None:
        while True:
            try:
                callback = self._callbacks.popleft()
            except IndexError:  # all callbacks were dispatched, possibly by another thread
                return
            if self._handler.running and not self.is_internal:
                self._handler.completion_queue.put(partial(callback, self))
                continue
            try:
                callback(self)
            except Exception:
                _log.exception("a completion callback failed")
