"""Tests for `Result`, the future that holds the response to a request."""

import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

import pytest
from kazoo.handlers.threading import KazooTimeoutError

from tests.tools.waiting import eventually
from zkfence._client._handler import Handler
from zkfence._client._result import Result


@pytest.fixture
def handler() -> Iterator[Handler]:
    handler = Handler()
    handler.start()
    yield handler
    handler.stop()


def test_all_waiters_get_value(handler: Handler) -> None:
    result = handler.async_result()
    got: list[object] = []
    for _ in range(5):  # without a timeout, after which they would find the value even if they were not woken
        threading.Thread(target=lambda: got.append(result.get()), daemon=True).start()
    eventually(lambda: len(result._waiters) == 5, "all threads wait")
    result.set("x")
    eventually(lambda: got == ["x"] * 5, "all threads are woken")
    assert result.get() == result.get_nowait() == result.value == "x"
    assert result.ready()
    assert result.successful()
    assert result.exception is None


def test_get_raises_stored_exception(handler: Handler) -> None:
    result = handler.async_result()
    assert (result.ready(), result.successful(), result.exception) == (False, False, None)
    error = LookupError()
    result.set_exception(error)
    with pytest.raises(LookupError):
        result.get()
    assert result.ready()
    assert not result.successful()
    assert result.exception is error


def test_wait_and_get_time_out(handler: Handler) -> None:
    result = handler.async_result()
    started = time.monotonic()
    assert not result.wait(0.05)
    with pytest.raises(KazooTimeoutError):
        result.get(timeout=0.05)
    with pytest.raises(KazooTimeoutError):
        result.get_nowait()
    assert time.monotonic() - started > 0.09
    result.set(1)  # waiters that timed out must not break set()
    assert result.get() == 1


def test_result_set_just_before_wait_is_not_missed(handler: Handler) -> None:
    result = handler.async_result()

    class Waiters(deque[Any]):
        def append(self, waiter: Any) -> None:
            result.set(1)
            super().append(waiter)

    result._waiters = Waiters()
    assert_get_returns(result)


def test_concurrent_set_and_get_lose_no_wakeup(handler: Handler) -> None:
    """The result is set after the waiter's last check, and before it blocks."""
    result = handler.async_result()

    class Timeout(float):
        def __lt__(self, other: float) -> bool:  # called while the timeout is clamped to zero
            result.set(1)
            return False

    assert_get_returns(result, Timeout(threading.TIMEOUT_MAX))


def assert_get_returns(result: Result, timeout: float | None = None) -> None:
    got: list[object] = []
    threading.Thread(target=lambda: got.append(result.get(timeout=timeout)), daemon=True).start()
    eventually(lambda: got == [1], "get() returns")


def test_callbacks_run_once_in_completion_thread(handler: Handler) -> None:
    result = handler.async_result()
    called: list[tuple[str, threading.Thread, Result]] = []
    done = threading.Event()

    def before(of: Result) -> None:
        called.append(("before", threading.current_thread(), of))

    def after(of: Result) -> None:
        called.append(("after", threading.current_thread(), of))
        done.set()

    def never(of: Result) -> None:
        raise AssertionError

    result.rawlink(before)
    result.rawlink(before)
    result.rawlink(never)
    result.unlink(never)
    result.unlink(after)
    result.set(1)
    result.rawlink(after)
    assert done.wait(60)
    assert [(name, of) for name, _, of in called] == [("before", result), ("after", result)]
    threads = {thread for _, thread, _ in called}
    assert len(threads) == 1
    assert threading.current_thread() not in threads


def test_internal_callback_runs_inline(handler: Handler) -> None:
    result = handler.async_result()
    called: list[threading.Thread] = []

    result.is_internal = True
    result.rawlink(lambda of: called.append(threading.current_thread()))
    result.set(1)
    assert called == [threading.current_thread()]


def test_failing_callback_does_not_skip_others_after_handler_stops(
    handler: Handler, caplog: pytest.LogCaptureFixture
) -> None:
    handler.stop()
    result = handler.async_result()
    called = []
    result.rawlink(lambda of: 1 // 0)
    result.rawlink(called.append)
    result.set(1)
    assert called == [result]
    assert "ZeroDivisionError" in caplog.text
