"""Tests for the lock events delivered to listeners."""

import asyncio
import logging
import re
import threading
from collections.abc import Iterator

import pytest

import zkfence
import zkfence.aio
from tests.tools.events import capture_events
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import events


@pytest.fixture
def received() -> Iterator[list[events.Event]]:
    with capture_events() as received:
        yield received


def events_of(lock: str, received: list[events.Event]) -> list[events.LockEvent]:
    """Return the events of one lock, ignoring late events from other tests."""
    return [event for event in received if isinstance(event, events.LockEvent) and event.lock == lock]


def test_acquisition_emits_waiting_granted_and_released(zk: zkfence.Client, received: list[events.Event]) -> None:
    with zkfence.FencedLock(zk, "told") as grant:
        pass

    eventually(lambda: len(events_of("told", received)) == 3, "all events are delivered")
    waiting, granted, released = events_of("told", received)
    assert isinstance(waiting, events.Waiting)
    assert isinstance(granted, events.Granted)
    assert isinstance(released, events.Released)
    assert {each.holder for each in (waiting, granted, released)} == {grant.holder}
    assert granted.token == released.token == grant.token
    assert waiting.at <= granted.at <= released.at


def test_failed_acquisition_and_loss_emit_events(zk: zkfence.Client, received: list[events.Event]) -> None:
    grant = zkfence.FencedLock(zk, "busy").acquire()
    other = threading.Thread(target=_give_up, args=[zkfence.FencedLock(zk, "busy")])
    other.start()
    other.join(TIMEOUT)
    zk.delete(grant.path)

    eventually(lambda: len(events_of("busy", received)) == 7, "all events are delivered")
    *before, lost = events_of("busy", received)
    errors = [each.error for each in before if isinstance(each, events.GaveUp)]
    assert errors in ([None, zkfence.LockTimeout], [None, zkfence.NoAnswer])  # NoAnswer on a busy machine
    assert isinstance(lost, events.Lost)
    assert lost.reason == "its node was deleted"
    grant.release()


def _give_up(lock: zkfence.FencedLock) -> None:
    assert lock.try_acquire() is None
    with pytest.raises(zkfence.LockTimeout):
        lock.acquire(timeout=0.01)


def test_cancelled_task_emits_gave_up_event(zk: zkfence.Client, received: list[events.Event]) -> None:
    async def cancel() -> None:
        async with zkfence.aio.FencedLock(zk, "tasks"):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await asyncio.create_task(_acquire(zkfence.aio.FencedLock(zk, "tasks")))

    asyncio.run(cancel())

    eventually(lambda: len(events_of("tasks", received)) == 5, "all events are delivered")
    gave_up, released = events_of("tasks", received)[-2:]
    assert isinstance(gave_up, events.GaveUp)
    assert gave_up.error is asyncio.CancelledError
    assert isinstance(released, events.Released)


async def _acquire(lock: zkfence.aio.FencedLock) -> zkfence.aio.Grant:
    return await lock.acquire()


def test_blocking_or_failing_listener_is_isolated(
    zk: zkfence.Client, received: list[events.Event], caplog: pytest.LogCaptureFixture
) -> None:
    unblocked = threading.Event()

    def block(_: events.Event) -> None:
        unblocked.wait(TIMEOUT)
        raise RuntimeError("a bad listener")

    end = events.listen(block)
    try:
        with zkfence.FencedLock(zk, "unharmed"):
            eventually(lambda: len(events_of("unharmed", received)) == 2, "the other listener is called")
    finally:
        unblocked.set()
        end()
    eventually(lambda: "a bad listener" in caplog.text, "the failure is logged")


def test_events_are_not_tracked_without_listeners(zk: zkfence.Client) -> None:
    with zkfence.FencedLock(zk, "silent") as grant:
        assert grant._holding._events is None


def test_long_wait_is_logged(
    zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "zkfence")
    with zkfence.FencedLock(zk, "quick"):
        monkeypatch.setattr("zkfence._session._lock_events._SLOW_WAIT", 0.0)
    with zkfence.FencedLock(zk, "slow") as grant:
        pass

    (message,) = [text for text in caplog.messages if "granted after" in text]
    assert re.fullmatch(rf"lock 'slow', token {re.escape(grant.token.dotted)} was granted after \d+ s", message)
