"""Timing of store requests and emission of their `Requested` events."""

import time
from contextlib import AbstractContextManager, nullcontext
from types import TracebackType
from typing import Final, Self

from ._shared import _listeners
from .events import Requested
from .words import Action, Refused, Stamp, Stamps

_NO_EVENT: Final = nullcontext()


def timed_request(
    store: object, resource: str, action: Action, stamp: Stamp | Stamps
) -> AbstractContextManager[object]:
    """Return a context manager that emits a `Requested` event with the block's duration and outcome."""
    return _RequestTimer(store, resource, action, stamp) if _listeners.listeners else _NO_EVENT


def _store_name(store: object) -> str:
    """Return the receiver's class name, unwrapping adapters such as `ThreadedReceiver`."""
    while hasattr(store, "_receiver"):
        store = store._receiver
    return type(store).__name__


class _RequestTimer:
    def __init__(self, store: object, resource: str, action: Action, stamp: Stamp | Stamps) -> None:
        self._store = store
        self._resource = resource
        self._action = action
        self._stamp = stamp

    def __enter__(self) -> Self:
        self._started = time.monotonic()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        seconds = time.monotonic() - self._started
        # If one resource rejects a change of several resources, the timers of all of them receive the same error.
        # ``error.mark`` belongs to the rejecting resource, so report it only in that resource's event.
        mark = error.mark if isinstance(error, Refused) and error.resource == self._resource else None
        _listeners.emit(
            Requested(
                time.time(),
                _store_name(self._store),
                self._resource,
                self._action,
                self._stamp.token,
                seconds,
                kind,
                None if mark is None else mark.token,
            )
        )
