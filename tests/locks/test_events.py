"""What listeners hear of locks."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator

import pytest

import zkfence
import zkfence.aio
from tests.tools.hearing import hearing
from tests.tools.waiting import PATIENCE, eventually
from zkfence import events


@pytest.fixture
def heard() -> Iterator[list[events.Event]]:
    with hearing() as heard:
        yield heard


def about(lock: str, heard: list[events.Event]) -> list[events.LockEvent]:
    """Without what is still told of other tests' locks."""
    return [event for event in heard if isinstance(event, events.LockEvent) and event.lock == lock]


def test_an_acquisition_is_told_from_its_beginning_to_its_release(
    zk: zkfence.Client, heard: list[events.Event]
) -> None:
    with zkfence.FencedLock(zk, "told") as grant:
        pass

    eventually(lambda: len(about("told", heard)) == 3, "all was told")
    waiting, granted, released = about("told", heard)
    assert isinstance(waiting, events.Waiting)
    assert isinstance(granted, events.Granted)
    assert isinstance(released, events.Released)
    assert {each.holder for each in (waiting, granted, released)} == {grant.holder}
    assert granted.token == released.token == grant.token
    assert waiting.at <= granted.at <= released.at


def test_a_loss_and_who_gives_up_are_told(zk: zkfence.Client, heard: list[events.Event]) -> None:
    grant = zkfence.FencedLock(zk, "busy").acquire()
    other = threading.Thread(target=_give_up, args=[zkfence.FencedLock(zk, "busy")])
    other.start()
    other.join(PATIENCE)
    zk.delete(grant.path)

    eventually(lambda: len(about("busy", heard)) == 7, "all was told")
    *before, lost = about("busy", heard)
    errors = [each.error for each in before if isinstance(each, events.GaveUp)]
    assert errors in ([None, zkfence.LockTimeout], [None, zkfence.NoAnswer])  # the latter on a busy machine
    assert isinstance(lost, events.Lost)
    assert lost.reason == "its node was deleted"
    grant.release()


def _give_up(lock: zkfence.FencedLock) -> None:
    assert lock.try_acquire() is None
    with pytest.raises(zkfence.LockTimeout):
        lock.acquire(timeout=0.01)


def test_a_task_that_is_cancelled_is_told(zk: zkfence.Client, heard: list[events.Event]) -> None:
    async def cancel() -> None:
        async with zkfence.aio.FencedLock(zk, "tasks"):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await asyncio.create_task(_acquire(zkfence.aio.FencedLock(zk, "tasks")))

    asyncio.run(cancel())

    eventually(lambda: len(about("tasks", heard)) == 5, "all was told")
    gave_up, released = about("tasks", heard)[-2:]
    assert isinstance(gave_up, events.GaveUp)
    assert gave_up.error is asyncio.CancelledError
    assert isinstance(released, events.Released)


async def _acquire(lock: zkfence.aio.FencedLock) -> zkfence.aio.Grant:
    return await lock.acquire()


def test_a_listener_that_blocks_or_fails_keeps_neither_locks_nor_others_waiting(
    zk: zkfence.Client, heard: list[events.Event], caplog: pytest.LogCaptureFixture
) -> None:
    go_on = threading.Event()

    def block(_: events.Event) -> None:
        go_on.wait(PATIENCE)
        raise RuntimeError("a bad listener")

    end = events.listen(block)
    try:
        with zkfence.FencedLock(zk, "unharmed"):
            eventually(lambda: len(about("unharmed", heard)) == 2, "the other one was told")
    finally:
        go_on.set()
        end()
    assert "a bad listener" in caplog.text


def test_where_nobody_listens_there_is_nothing_to_tell(zk: zkfence.Client) -> None:
    with zkfence.FencedLock(zk, "silent") as grant:
        assert grant._holding._events is None


def test_a_long_wait_is_logged(
    zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "zkfence")
    with zkfence.FencedLock(zk, "quick"):
        monkeypatch.setattr("zkfence._session._lock_events._LONG", 0.0)
    with zkfence.FencedLock(zk, "slow") as grant:
        pass

    assert [text for text in caplog.messages if "granted after" in text] == [
        f"lock 'slow', token {grant.token.dotted} was granted after 0 s"
    ]
