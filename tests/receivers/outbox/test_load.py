"""The outbox relay under load: fair scheduling, poison entries and linear query cost."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterable
from typing import Any

import pytest

from zkfence_receivers import OutboxEntry, StaleToken, _outbox

from ..postgres.tools.bench import Grant
from .test_outbox import Desk, Server, Term, desk

__all__ = ["desk"]

PAST, FUTURE = "'2001-01-01'", "'2999-01-01'"


class Clock:
    """A fake clock for the relay, advanced manually by the test."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(_outbox, "time", clock, raising=False)
    return clock


@pytest.fixture
def queries(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> list[tuple[bool, int]]:
    """Record each query as ``(is_scan, row_count)``. A scan is a query without keys."""
    ask, seen = desk.outbox._database.ask, []

    def spy(statement: str, *keys: str) -> Any:
        rows = ask(statement, *keys)
        seen.append((not keys, len(rows)))
        return rows

    monkeypatch.setattr(desk.outbox._database, "ask", spy)
    return seen


def fill(desk: Desk, prefix: str, count: int, due: str = "NULL") -> None:
    desk.outbox.failed()  # Creates the outbox table on SQLite.
    key = "key" if "." in desk.database.outbox else "`key`"
    rows = ", ".join(f"('{uuid.uuid4()}', '{prefix}-{number}', %s, {PAST}, {due})" for number in range(count))
    desk.sql(f"INSERT INTO {{outbox}} ({key}, resource, body, added, due) VALUES {rows}", *count * [prefix.encode()])


def crash_on_poison(desk: Desk, tokens: Iterable[int], tries: int) -> list[bytes]:
    """Run one relay per token and fence it out during a poison entry, which leaves the same state as a crash."""
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        if entry.body == b"poison":
            desk.store.claim("zkfence.outbox", Grant(token + 1))

    for token in tokens:
        with contextlib.suppress(StaleToken):
            desk.relay(send, token=token, tries=tries)
        desk.let_time_pass()
    return calls


def test_due_retry_does_not_wait_for_backlog(desk: Desk, clock: Clock) -> None:
    fill(desk, "retry", 1, FUTURE)
    desk.add(b"follower", resource="retry-0")
    fill(desk, "new", 25)
    calls = []

    def send(entry: OutboxEntry) -> None:
        if not calls:
            desk.let_time_pass()
        calls.append(entry.body)
        clock.now += 0.3

    desk.relay(send)
    assert calls.index(b"retry") < calls.index(b"follower") < 8
    assert len(calls) == 27


def test_slow_retries_do_not_starve_new_entries(desk: Desk, clock: Clock) -> None:
    fill(desk, "down", 4, PAST)
    fill(desk, "new", 20)
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        clock.now += 30 if entry.body == b"down" else 5
        if entry.body == b"down":
            raise TimeoutError

    desk.relay(send, tries=1)
    assert calls == [b"down", *20 * [b"new"], *3 * [b"down"]]


@pytest.mark.parametrize(("tries", "attempts"), [(3, 3), (1, 2)])
def test_entry_that_crashes_every_relay_is_dead_lettered(desk: Desk, tries: int, attempts: int) -> None:
    desk.add(b"before", b"poison", b"after")
    desk.add(b"other", resource="other")

    calls = crash_on_poison(desk, range(2, 14, 2), tries)

    assert calls == [b"before", b"poison", b"other", *(attempts - 1) * [b"poison"]]
    [poison] = desk.outbox.failed()
    assert (poison.body, poison.tries, poison.set_aside) == (b"poison", attempts, True)
    desk.outbox.retry()
    desk.relay(server := Server(), token=20)
    assert server.done == [b"poison", b"after"]


def test_in_flight_entry_stays_eligible_for_older_relay(desk: Desk) -> None:
    desk.add(b"poison", b"after")
    crash_on_poison(desk, [1], tries=3)
    assert desk.database.count("sent IS NULL AND due IS NULL AND answer IS NULL AND tries = 0") == 2


def test_in_flight_retry_reports_last_error(desk: Desk) -> None:
    fill(desk, "retry", 1, PAST)
    desk.sql("UPDATE {outbox} SET error = '503'")
    seen: list[OutboxEntry] = []
    desk.relay(lambda entry: seen.extend([entry, *desk.outbox.failed()]))
    assert [entry.error for entry in seen] == ["503", "503"]


def test_graceful_stop_does_not_count_as_attempt(desk: Desk) -> None:
    class EndsBeforeTheCall(Term):
        def lasts(self, seconds: float = 0.0) -> bool:
            self.over = self.over or bool(seconds or desk.database.count("error IS NOT NULL"))
            return not self.over

        over = False

    def interrupt(entry: OutboxEntry) -> None:
        raise KeyboardInterrupt

    desk.add(b"mail")
    seen: list[OutboxEntry] = []
    desk.outbox.relay([EndsBeforeTheCall(1)], seen.append)
    with pytest.raises(KeyboardInterrupt):
        desk.relay(interrupt, token=2)
    desk.relay(seen.append, token=3)
    assert [(entry.tries, entry.error) for entry in seen] == [(0, None)]


def test_failure_blocks_already_scanned_entries_until_deleted(desk: Desk) -> None:
    desk.add(b"fails", b"first", resource="second-0")
    fill(desk, "new", 12)
    fill(desk, "second", 1)
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        if entry.body == b"fails":
            raise TimeoutError
        if len(calls) == 3:
            desk.sql("DELETE FROM {outbox} WHERE due IS NOT NULL")

    desk.relay(send, tries=1)
    assert [body for body in calls if body != b"new"] == [b"fails", b"first", b"second"]


@pytest.mark.parametrize("due", ["NULL", PAST], ids=["new", "retries"])
def test_scan_count_does_not_grow_with_backlog(desk: Desk, queries: list[tuple[bool, int]], due: str) -> None:
    """Scans are expensive because each one has to skip all blocked entries."""
    scans = []
    for count in (1, 35):
        fill(desk, "entry", count, due)
        queries.clear()
        desk.relay(lambda entry: None, token=count)
        scans.append(sum(scan for scan, _ in queries))
    assert scans[0] == scans[1]
    assert desk.database.count("sent IS NULL") == 0


def test_retrying_one_entry_reads_no_others(desk: Desk, queries: list[tuple[bool, int]]) -> None:
    fill(desk, "failed", 25, FUTURE)
    key = desk.outbox.failed()[7].key
    queries.clear()
    assert [desk.outbox.retry(each) for each in (key.upper(), key, "not a key", "")] == [1, 0, 0, 0]
    assert sum(rows for _, rows in queries) == 1
    assert (desk.outbox.retry(), desk.outbox.failed()) == (24, [])
