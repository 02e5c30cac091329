"""Tests for a session's background tasks."""

import threading
from collections.abc import Callable

from kazoo.client import KazooClient
from kazoo.handlers.threading import SequentialThreadingHandler

from zkfence._session._session import Session


class EagerHandler(SequentialThreadingHandler):
    """Handler whose `spawn` returns only after the function has finished, as can happen with eventlet."""

    has_finished = False

    def spawn(self, function: Callable[..., object], *arguments: object, **options: object) -> threading.Thread:
        thread: threading.Thread = super().spawn(function, *arguments, **options)
        thread.join(5)
        self.has_finished = not thread.is_alive()
        return thread


def test_background_task_can_finish_before_spawn_returns() -> None:
    handler, done = EagerHandler(), list[bool]()
    session = Session.of(KazooClient(handler=handler))
    session.run_in_background(lambda: done.append(True))
    session.run_in_background(lambda: done.append(True))
    assert handler.has_finished
    assert done == [True, True]
