"""Helpers that capture lock and receiver events."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from zkfence_receivers import events
from zkfence_receivers._shared import _listeners

from .waiting import TIMEOUT


@contextmanager
def capture_events() -> Iterator[list[events.Event]]:
    """Yield a list that collects events. The list is complete when the block exits."""
    captured: list[events.Event] = []
    unsubscribe = events.listen(captured.append)
    try:
        yield captured
    finally:
        with mock.patch.object(_listeners, "_DRAIN_TIMEOUT", TIMEOUT):  # the default is too short on a busy machine
            unsubscribe()


def errors_in(captured: list[events.Event]) -> list[type[BaseException] | None]:
    """Return the error type of each request in order, with ``None`` for a success."""
    return [event.error for event in captured if isinstance(event, events.Requested)]
