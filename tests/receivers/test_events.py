"""Events that receivers emit to listeners."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextvars import ContextVar

import pytest

from tests.tools.events import capture_events
from tests.tools.waiting import TIMEOUT, eventually
from zkfence_receivers import MemoryReceiver, Refused, StaleToken, Stamp, Token, TokenRegressed, events
from zkfence_receivers._shared import _listeners
from zkfence_receivers.aio import in_threads
from zkfence_receivers.words import StampedClaimant

OLD, NEW = Stamp(Token(1), "lock", "old"), Stamp(Token(2), "lock", "new")


@pytest.fixture
def received() -> Iterator[list[events.Event]]:
    with capture_events() as received:
        yield received


@pytest.fixture
def _full_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make unsubscribing wait for a stalled listener thread. By default it gives up after one second."""
    monkeypatch.setattr(_listeners, "_DRAIN_TIMEOUT", TIMEOUT)


class RegressedGrant(StampedClaimant):
    """A grant issued after ZooKeeper was restored from a backup."""

    def diagnose(self, error: StaleToken) -> Refused:
        return TokenRegressed(error.resource, error.stamp, error.mark)


def wait_for_event(received: list[events.Event], number: int) -> events.Requested:
    eventually(lambda: len(received) == number, "all events are delivered")
    event = received[-1]
    assert isinstance(event, events.Requested)
    return event


def test_rejection_event_includes_both_tokens(received: list[events.Event]) -> None:
    store = MemoryReceiver()
    store.claim("report", NEW)
    with pytest.raises(StaleToken):
        store.apply_stamped("report", b"late", OLD)

    event = wait_for_event(received, 2)
    assert (event.store, event.resource, event.action) == ("MemoryReceiver", "report", "write")
    assert (event.error, event.token, event.mark) == (StaleToken, Token(1), Token(2))


def test_async_event_names_underlying_store(received: list[events.Event]) -> None:
    async def write() -> None:
        report = await in_threads(MemoryReceiver()).claim("report", NEW)
        await report.read()

    asyncio.run(write())

    event = wait_for_event(received, 2)
    assert (event.store, event.action, event.error) == ("MemoryReceiver", "read", None)


def test_event_reports_same_error_as_caller_receives(received: list[events.Event]) -> None:
    store = MemoryReceiver()
    store.claim("report", NEW)
    with pytest.raises(TokenRegressed):
        store.claim("report", RegressedGrant(OLD))

    assert wait_for_event(received, 2).error is TokenRegressed


@pytest.mark.usefixtures("_full_drain")
def test_listener_runs_in_caller_context() -> None:
    request: ContextVar[str] = ContextVar("request")
    found: list[str] = []
    unsubscribe = events.listen(lambda _: found.append(request.get()))
    request.set("number 7")
    MemoryReceiver().claim("report", NEW)
    unsubscribe()

    assert found == ["number 7"]


@pytest.mark.usefixtures("_full_drain")
def test_dropped_events_are_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(_listeners, "_MAX_QUEUED", 0)
    unsubscribe = events.listen(print)
    store = MemoryReceiver()
    store.claim("report", NEW)
    monkeypatch.setattr(_listeners, "_MAX_QUEUED", 1)
    store.apply_stamped("report", b"", NEW.later(1))
    unsubscribe()

    assert "1 events were dropped" in caplog.text


FORK = """
import os
from zkfence_receivers import MemoryReceiver, Stamp, Token, events
from zkfence_receivers._shared import _listeners
_listeners._DRAIN_TIMEOUT = 30  # the listener thread may stall for longer than the default
parent = os.getpid()
events.listen(lambda _: print("parent" if os.getpid() == parent else "child", flush=True))
if child := os.fork():
    os.waitpid(child, 0)
MemoryReceiver().claim("report", Stamp(Token(1), "lock", "holder"))
"""


def test_events_are_delivered_after_fork_and_before_exit() -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)

    assert (done.stdout, done.stderr) == ("child\nparent\n", "")


PROCESS = """
import multiprocessing, sys, time
from zkfence_receivers import MemoryReceiver, Stamp, events
from zkfence_receivers._shared import _listeners
_listeners._DRAIN_TIMEOUT = 30

def job():
    events.listen(lambda event: time.sleep(0.1) or print(event.resource, flush=True))
    MemoryReceiver().claim("report", Stamp(1))

if __name__ == "__main__":
    multiprocessing.get_context(sys.argv[1]).Process(target=job).start()
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_last_events_of_a_multiprocessing_child_are_delivered(tmp_path, method):
    (program := tmp_path / "program.py").write_text(PROCESS)
    done = subprocess.run([sys.executable, program, method], capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.stdout, done.stderr) == ("report\n", "")
