"""The threads in which an asyncio program calls a blocking receiver."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Final

from ._shared._fork import notice_fork, register_fork_hook
from ._shared._threads import fulfil
from .words import StoreFailed

_MAX_THREADS: Final = 64


class RequestThreads:
    """A receiver's threads. The loop's default executor has only a few, which the loop needs for ``getaddrinfo``."""

    def __init__(self) -> None:
        self._executor = _new_executor()
        register_fork_hook(self)

    def reset_after_fork(self) -> None:
        self._executor = _new_executor()  # the inherited one would wait for its parent's threads

    def end(self) -> None:
        """End each thread once it is idle. A later call starts a new one, so a closed receiver raises its own error."""
        executor, self._executor = self._executor, _new_executor()
        executor.shutdown(wait=False)

    async def run[**P, T](self, call: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return the call's result. When this ends in any way, the call has finished or will never start."""
        started = self._submit(partial(call, *args, **kwargs))
        # Avoid a task: asyncio.run cancels all tasks on exit, which would orphan the thread.
        future = asyncio.wrap_future(started)
        future.add_done_callback(_retrieve_exception)
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            if started.cancel():
                raise
            while not future.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([future])
            raise

    def _submit[T](self, call: Callable[[], T]) -> Future[T]:
        notice_fork()
        future: Future[T] = Future()
        try:
            self._executor.submit(copy_context().run, fulfil, future, call)
        except RuntimeError as error:
            # The executor queues a call before it starts a thread, so one of its other threads would still run it.
            if future.cancel():
                raise StoreFailed(
                    "",
                    f"the request was not sent, because no thread could start for it ({error}). Nothing was changed. "
                    "Retry, send fewer requests at the same time, or raise the limit on threads",
                ) from error
        return future


def _new_executor() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_MAX_THREADS, thread_name_prefix="zkfence-receiver")


def _retrieve_exception[T](future: asyncio.Future[T]) -> None:
    """Prevent asyncio from logging "exception was never retrieved"."""
    if not future.cancelled():
        future.exception()
