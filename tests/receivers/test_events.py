"""What listeners hear of receivers."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextvars import ContextVar

import pytest

from tests.tools.hearing import hearing
from tests.tools.waiting import PATIENCE, eventually
from zkfence_receivers import MemoryReceiver, Refused, StaleToken, Stamp, Token, TokenRegressed, events
from zkfence_receivers._shared import _listeners
from zkfence_receivers.aio import in_threads
from zkfence_receivers.words import StampedClaimant

OLD, NEW = Stamp(Token(1), "lock", "old"), Stamp(Token(2), "lock", "new")


@pytest.fixture
def heard() -> Iterator[list[events.Event]]:
    with hearing() as heard:
        yield heard


class Regressed(StampedClaimant):
    """A grant of a ZooKeeper that was restored."""

    def diagnose(self, error: StaleToken) -> Refused:
        return TokenRegressed(error.resource, error.stamp, error.mark)


def last(heard: list[events.Event], number: int) -> events.Requested:
    eventually(lambda: len(heard) == number, "all was told")
    event = heard[-1]
    assert isinstance(event, events.Requested)
    return event


def test_a_refusal_is_told_with_both_tokens(heard: list[events.Event]) -> None:
    store = MemoryReceiver()
    store.claim("report", NEW)
    with pytest.raises(StaleToken):
        store.apply_stamped("report", b"late", OLD)

    told = last(heard, 2)
    assert (told.store, told.resource, told.action) == ("MemoryReceiver", "report", "write")
    assert (told.error, told.token, told.mark) == (StaleToken, Token(1), Token(2))


def test_tasks_are_told_of_by_the_name_of_their_store(heard: list[events.Event]) -> None:
    async def write() -> None:
        report = await in_threads(MemoryReceiver()).claim("report", NEW)
        await report.read()

    asyncio.run(write())

    told = last(heard, 2)
    assert (told.store, told.action, told.error) == ("MemoryReceiver", "read", None)


def test_the_listener_hears_what_the_caller_is_told(heard: list[events.Event]) -> None:
    store = MemoryReceiver()
    store.claim("report", NEW)
    with pytest.raises(TokenRegressed):
        store.claim("report", Regressed(OLD))

    assert last(heard, 2).error is TokenRegressed


def test_a_listener_has_the_callers_context() -> None:
    request: ContextVar[str] = ContextVar("request")
    found: list[str] = []
    end = events.listen(lambda _: found.append(request.get()))
    request.set("number 7")
    MemoryReceiver().claim("report", NEW)
    end()

    assert found == ["number 7"]


def test_what_a_slow_listener_misses_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_listeners, "_MOST", 0)
    end = events.listen(print)
    store = MemoryReceiver()
    store.claim("report", NEW)
    monkeypatch.setattr(_listeners, "_MOST", 1)
    store.apply_stamped("report", b"", NEW.later(1))
    end()

    assert "1 events were dropped" in caplog.text


FORK = """
import os
from zkfence_receivers import MemoryReceiver, Stamp, Token, events
parent = os.getpid()
events.listen(lambda _: print("parent" if os.getpid() == parent else "child", flush=True))
if child := os.fork():
    os.waitpid(child, 0)
MemoryReceiver().claim("report", Stamp(Token(1), "lock", "holder"))
"""


def test_a_forked_child_is_listened_to_and_the_last_event_of_a_process_is_told() -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)

    assert (done.stdout, done.stderr) == ("child\nparent\n", "")
