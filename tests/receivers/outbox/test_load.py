"""The outbox relay under load: fair scheduling, poison entries and linear query cost."""

import contextlib
import uuid
from collections.abc import Iterable
from typing import Any

import pytest

from zkfence_receivers import OutboxEntry, StaleToken
from zkfence_receivers._outbox import _relay

from ..postgres.tools.bench import Grant
from .test_outbox import FakeServer, FakeTerm, OutboxEnv, env

pytestmark = pytest.mark.slow

__all__ = ["env"]

PAST, FUTURE = "'2001-01-01'", "'2999-01-01'"


class Clock:
    """A fake clock for the relay, advanced manually by the test."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(_relay, "time", clock)
    return clock


@pytest.fixture
def queries(env: OutboxEnv, monkeypatch: pytest.MonkeyPatch) -> list[tuple[bool, int]]:
    """Record each query as ``(is_scan, row_count)``."""
    ask, seen = env.outbox._database.run_query, []

    def spy(statement: str, *keys: str) -> Any:
        rows = ask(statement, *keys)
        seen.append(("LIMIT" in statement, len(rows)))
        return rows

    monkeypatch.setattr(env.outbox._database, "run_query", spy)
    return seen


def fill(env: OutboxEnv, prefix: str, count: int, due: str = "NULL") -> None:
    env.outbox.relay([], print)  # Creates the outbox table on SQLite.
    key = "key" if "." in env.database.outbox else "`key`"
    tries = int(due != "NULL")
    rows = ", ".join(f"('{uuid.uuid4()}', '{prefix}-{number}', %s, {PAST}, {due}, {tries})" for number in range(count))
    env.sql(
        f"INSERT INTO {{outbox}} ({key}, resource, body, added, due, tries) VALUES {rows}", *count * [prefix.encode()]
    )


def crash_on_poison(env: OutboxEnv, tokens: Iterable[int], tries: int) -> list[bytes]:
    """Run one relay per token, and simulate a crash whenever a relay sends the poison entry.

    A newer claim supersedes the relay during the send, which leaves the same state as a crash.
    """
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        if entry.body == b"poison":
            env.store.claim("zkfence.outbox", Grant(token + 1))

    for token in tokens:
        with contextlib.suppress(StaleToken):
            env.relay(send, token=token, tries=tries)
        env.make_retries_due()
    return calls


def test_due_retry_does_not_wait_for_backlog(env: OutboxEnv, clock: Clock) -> None:
    fill(env, "retry", 1, FUTURE)
    env.add(b"follower", resource="retry-0")
    fill(env, "new", 25)
    calls = []

    def send(entry: OutboxEntry) -> None:
        if not calls:
            env.make_retries_due()
        calls.append(entry.body)
        clock.now += 0.3

    env.relay(send)
    assert calls.index(b"retry") < calls.index(b"follower") < 10
    assert len(calls) == 27


def test_slow_retries_do_not_starve_new_entries(env: OutboxEnv, clock: Clock) -> None:
    fill(env, "down", 4, PAST)
    fill(env, "new", 20)
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        clock.now += 30 if entry.body == b"down" else 5
        if entry.body == b"down":
            raise TimeoutError

    env.relay(send, tries=1)
    assert calls == [b"down", *20 * [b"new"], *3 * [b"down"]]


@pytest.mark.parametrize(("tries", "attempts"), [(3, 3), (1, 2)])
def test_entry_that_crashes_every_relay_is_dead_lettered(env: OutboxEnv, tries: int, attempts: int) -> None:
    env.add(b"before", b"poison", b"after")
    env.add(b"other", resource="other")

    calls = crash_on_poison(env, range(2, 14, 2), tries)

    assert calls == [b"before", b"poison", b"other", *(attempts - 1) * [b"poison"]]
    [poison] = env.outbox.failed()
    assert (poison.body, poison.tries, poison.set_aside) == (b"poison", attempts, True)
    env.outbox.retry()
    env.relay(server := FakeServer(), token=20)
    assert server.done == [b"poison", b"after"]


def test_entry_in_flight_during_crash_is_still_pending_for_old_version(env: OutboxEnv) -> None:
    env.add(b"poison", b"after")
    crash_on_poison(env, [1], tries=3)
    assert env.database.count("sent IS NULL AND due IS NULL AND answer IS NULL AND tries = 0") == 2


def test_entry_being_retried_still_reports_previous_error(env: OutboxEnv) -> None:
    fill(env, "retry", 1, PAST)
    env.sql("UPDATE {outbox} SET error = '503'")
    seen: list[OutboxEntry] = []
    env.relay(lambda entry: seen.extend([entry, *env.outbox.failed()]))
    assert [entry.error for entry in seen] == ["503", "503"]


def test_graceful_stop_does_not_count_as_attempt(env: OutboxEnv) -> None:
    class TermEndingBeforeSend(FakeTerm):
        def lasts(self, seconds: float = 0.0) -> bool:
            self.ended = self.ended or bool(seconds or env.database.count("error IS NOT NULL"))
            return not self.ended

        ended = False

    def interrupt(entry: OutboxEntry) -> None:
        raise KeyboardInterrupt

    env.add(b"mail")
    seen: list[OutboxEntry] = []
    env.outbox.relay([TermEndingBeforeSend(1)], seen.append)
    with pytest.raises(KeyboardInterrupt):
        env.relay(interrupt, token=2)
    env.relay(seen.append, token=3)
    assert [(entry.tries, entry.error) for entry in seen] == [(0, None)]


def test_failed_entry_blocks_prefetched_entries_until_it_is_deleted(env: OutboxEnv) -> None:
    env.add(b"fails", b"first", resource="second-0")
    fill(env, "new", 12)
    fill(env, "second", 1)
    calls = []

    def send(entry: OutboxEntry) -> None:
        calls.append(entry.body)
        if entry.body == b"fails":
            raise TimeoutError
        if len(calls) == 3:
            env.sql("DELETE FROM {outbox} WHERE due IS NOT NULL")

    env.relay(send, tries=1)
    assert [body for body in calls if body != b"new"] == [b"fails", b"first", b"second"]


@pytest.mark.parametrize("due", ["NULL", PAST], ids=["new", "retries"])
def test_scan_count_does_not_grow_with_backlog(env: OutboxEnv, queries: list[tuple[bool, int]], due: str) -> None:
    """Scans are expensive because each one has to skip all blocked entries."""
    scans = []
    for count in (1, 35):
        fill(env, "entry", count, due)
        queries.clear()
        env.relay(lambda entry: None, token=count)
        scans.append(sum(scan for scan, _ in queries))
    assert scans[0] == scans[1]
    assert env.database.count("sent IS NULL") == 0


def test_retrying_one_entry_reads_no_others(env: OutboxEnv, queries: list[tuple[bool, int]]) -> None:
    fill(env, "failed", 25, FUTURE)
    key = env.outbox.failed()[7].key
    queries.clear()
    assert [env.outbox.retry(each) for each in (key.upper(), key, "not a key", "")] == [1, 0, 0, 0]
    assert sum(rows for _, rows in queries) == 1
    assert (env.outbox.retry(), env.outbox.failed()) == (24, [])
