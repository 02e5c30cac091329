"""Tests for `WakeupSocketpair`, which wakes the connection thread from poll()."""

import contextlib
import select
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator

import pytest

from zkfence._client._handler import WakeupSocketpair


@pytest.fixture
def wakeup() -> Iterator[WakeupSocketpair]:
    with contextlib.closing(WakeupSocketpair()) as wakeup:
        yield wakeup


def sleep_on(wakeup: WakeupSocketpair, timeout: float) -> bool:
    """Sleep like the connection thread. Return whether a wakeup ended or prevented the sleep."""
    poller = select.poll()
    poller.register(wakeup, select.POLLIN)
    may = wakeup.begin_sleep()
    events = poller.poll(timeout * 1000 if may else 0)
    wakeup.end_sleep(woken=bool(events))
    return not may or bool(events)


def test_send_never_blocks_without_reader(wakeup: WakeupSocketpair) -> None:
    wakeup.begin_sleep()
    for _ in range(100_000):
        wakeup.send(b"\0")
    assert sleep_on(wakeup, 10)


def test_pending_wakeup_prevents_sleep(wakeup: WakeupSocketpair) -> None:
    wakeup.send(b"\0")
    assert not wakeup.begin_sleep()


def test_wakeup_interrupts_sleep(wakeup: WakeupSocketpair) -> None:
    assert wakeup.begin_sleep()
    wakeup.send(b"\0")
    assert select.select([wakeup], [], [], 0)[0]


class Interleaved(deque[int]):
    """A wakeup queue with hooks that simulate another thread running at a critical point."""

    def __init__(self, *, before_extend: Callable[[], object] = bool, after_len: Callable[[], object] = bool) -> None:
        super().__init__()
        self._before_extend = before_extend
        self._after_len = after_len

    def extend(self, wakeups: bytes) -> None:
        self._before_extend()
        super().extend(wakeups)

    def __len__(self) -> int:
        seen = super().__len__()
        hook, self._after_len = self._after_len, bool
        hook()
        return seen


def test_wakeup_is_delivered_if_thread_starts_sleeping_during_send(wakeup: WakeupSocketpair) -> None:
    wakeup._wakeups = Interleaved(before_extend=wakeup.begin_sleep)
    wakeup.send(b"\0")
    assert select.select([wakeup], [], [], 0)[0]


def test_wakeup_right_after_queue_check_is_delivered(wakeup: WakeupSocketpair) -> None:
    wakeup._wakeups = Interleaved(after_len=lambda: wakeup.send(b"\0"))
    assert wakeup.begin_sleep()
    assert select.select([wakeup], [], [], 0)[0]


def test_send_raises_after_close(wakeup: WakeupSocketpair) -> None:
    wakeup.begin_sleep()
    wakeup.close()
    with pytest.raises(OSError, match="Bad file descriptor"):
        wakeup.send(b"\0")


def test_no_wakeup_is_lost_under_contention(wakeup: WakeupSocketpair) -> None:
    work: deque[int] = deque()
    done = threading.Semaphore(0)
    missed = []

    def loop() -> None:
        handled = 0
        while handled < 5_000:
            wakeup.drain()
            while work:
                work.popleft()
                handled += 1
                done.release()
            if not sleep_on(wakeup, 60):
                missed.append(handled)

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        thread = threading.Thread(target=loop)
        thread.start()
        for number in range(5_000):
            work.append(number)
            wakeup.send(b"\0")
            assert done.acquire(timeout=50), "a wakeup was lost"
        wakeup.send(b"\0")
        thread.join()
    finally:
        sys.setswitchinterval(interval)
    assert not missed
