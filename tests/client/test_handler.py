"""Tests for the threads in which the client's handler runs callbacks."""

import threading

from kazoo.protocol.states import Callback

from zkfence._client._handler import Handler, may_block, never_blocks
from zkfence._session._session import Session


def test_only_non_blocking_callbacks_run_inline() -> None:
    handler = Handler()
    handler.start()
    thread_ids: list[int] = []
    slow_called = threading.Event()

    @never_blocks
    def non_blocking(fails: bool) -> None:
        thread_ids.append(threading.get_ident())
        if fails:
            raise ValueError

    def slow() -> None:
        thread_ids.append(threading.get_ident())
        slow_called.set()

    try:
        handler.dispatch_callback(Callback("watch", non_blocking, (False,)))
        handler.dispatch_callback(Callback("watch", non_blocking, (True,)))  # the error is logged, not propagated
        assert thread_ids == [threading.get_ident()] * 2
        handler.dispatch_callback(Callback("watch", slow, ()))
        assert slow_called.wait(60)
        assert thread_ids[2] != threading.get_ident()
    finally:
        handler.stop()
    assert not may_block(Session._watch), "a response must not overtake an earlier watch event"
