"""A relay with several slots: order, fairness, crashes, lost terms and shutdown."""

import contextlib
import logging
import signal
import sqlite3
import subprocess
import sys
import threading
import time
import tracemalloc
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, Leadership, connect
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import OutcomeUnknown, StaleToken, StoreBusy, StoreFailed
from zkfence_receivers._outbox import _crashes, _relay, _table

from ..postgres.tools.bench import Grant
from .test_outbox import FakeServer, FakeTerm, env

__all__ = ["env"]

RELAY = Path(__file__).parent / "tools" / "faulty_relay.py"

on_sqlite = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


@pytest.fixture(autouse=True)
def frequent_scans(monkeypatch):
    monkeypatch.setattr(_relay, "_MIN_SCAN_INTERVAL", 0.05)
    monkeypatch.setattr(_relay, "_POLL_INTERVAL", 0.02)


class Term(FakeTerm):
    """A term that lasts until the test ends it."""

    def __init__(self, token):
        super().__init__(token)
        self.ended = threading.Event()

    def lasts(self, seconds=0.0):
        return not self.ended.wait(seconds)


class Destination:
    """Logs each call's body. A call with the body "hangs" waits for `release`."""

    def __init__(self):
        self.calls, self.release = [], threading.Event()

    def __call__(self, entry):
        self.calls.append(entry.body)
        if entry.body == b"hangs":
            assert self.release.wait(2 * TIMEOUT)
        if entry.body == b"fails":
            raise ConnectionError


@pytest.fixture
def send():
    yield (destination := Destination())
    destination.release.set()


@contextlib.contextmanager
def relaying(env, send, *terms, concurrency=4, **options):
    terms, errors = terms or [Term(1)], []

    def run():
        try:
            env.outbox.relay(terms, send, concurrency=concurrency, **options)
        except BaseException as error:
            errors.append(error)

    (thread := threading.Thread(target=run)).start()
    try:
        yield
    finally:
        for term in terms:
            term.ended.set()
        getattr(send, "release", threading.Event()).set()
        thread.join()
    assert errors == []


def wait_for_sent(env, count):
    eventually(lambda: env.database.count("sent IS NOT NULL") == count, f"{count} entries are recorded as sent")


def fill(env, resource, count):
    key = "key" if "." in env.database.outbox else "`key`"
    rows = ", ".join(f"('{n:08x}-0000-4000-8000-{count:012x}', '{resource}', %s, '2001-01-01')" for n in range(count))
    env.sql(f"INSERT INTO {{outbox}} ({key}, resource, body, added) VALUES {rows}", *count * [b"x"])


def test_resources_overlap_up_to_the_limit_and_each_stays_in_order(env):
    for resource in "abcdef":
        env.add(b"1", b"2", b"3", resource=resource)
    together, running, seen, calls = threading.Barrier(4), [], [], defaultdict(list)

    def send(entry):
        running.append(entry.resource)
        seen.append(running.copy())
        if entry.body == b"1" and entry.resource in "abcd":
            together.wait(TIMEOUT)
        calls[entry.resource].append(entry.body)
        running.remove(entry.resource)
        return None if entry.body == b"2" else entry.key

    env.relay(send, concurrency=4)

    assert calls == {resource: [b"1", b"2", b"3"] for resource in "abcdef"}
    assert max(map(len, seen)) == 4
    assert all(len(each) == len(set(each)) for each in seen)
    for key, body, answer, *state in env.sql("SELECT o.key, body, answer, tries, error FROM {outbox} AS o"):
        assert (answer, state) == (None if body == b"2" else str(key).encode(), [1, None])
    eventually(lambda: all(each.name != "zkfence-send" for each in threading.enumerate()), "the threads end")


@on_sqlite
def test_default_calls_send_in_the_callers_thread_oldest_first(env):
    for number, resource in enumerate("aabab"):
        env.add(b"%d" % number, resource=resource, token=number + 1)
    calls = []
    env.relay(lambda entry: calls.append((int(entry.body), threading.current_thread())))
    assert calls == [(number, threading.current_thread()) for number in range(5)]


@on_sqlite
@pytest.mark.parametrize("concurrency", [0, -1, 2.0, "4", None, True])
def test_concurrency_must_be_a_positive_integer(env, concurrency):
    with pytest.raises(ValueError, match="concurrency must be a positive integer"):
        env.relay(FakeServer(), concurrency=concurrency)
    assert env.store.mark("zkfence.outbox") is None


def test_hung_call_and_dead_letter_delay_only_their_own_resources(env, send):
    env.add(b"hangs", b"after the hung call", resource="a")
    env.add(b"fails", b"after the dead letter", resource="b")
    with relaying(env, send, concurrency=2, tries=1):
        eventually(env.outbox.failed, "the dead letter is recorded")
        env.add(b"1", b"2", resource="c")
        wait_for_sent(env, 2)
        assert sorted(send.calls) == [b"1", b"2", b"fails", b"hangs"]
        env.outbox.skip(env.outbox.failed()[0].key)
        wait_for_sent(env, 4)
        send.release.set()
        wait_for_sent(env, 6)
    assert send.calls[4:] == [b"after the dead letter", b"after the hung call"]


@on_sqlite
def test_retry_in_flight_is_neither_skipped_nor_sent_again(env, send):
    env.add(b"hangs", b"next")
    env.sql("UPDATE {outbox} SET tries = 1, due = '2001-01-01' WHERE id = 1")
    with relaying(env, send):
        eventually(lambda: send.calls, "the retry starts")
        with pytest.raises(StoreBusy):
            env.outbox.skip(env.outbox.failed()[0].key)
        for sent in 1, 2:
            env.add(b"other", resource="other", token=sent)
            wait_for_sent(env, sent)
            env.outbox.retry()
        send.release.set()
        wait_for_sent(env, 4)
    assert send.calls == [b"hangs", b"other", b"other", b"next"]


@pytest.mark.slow
def test_large_backlog_of_one_resource_does_not_hide_the_others(env, send):
    env.add(b"hangs", resource="large")
    fill(env, "large", 10_050)  # more than a scan returns
    env.add(b"other", resource="other")
    with relaying(env, send, concurrency=2):
        wait_for_sent(env, 1)
        assert sorted(send.calls) == [b"hangs", b"other"]


@pytest.mark.parametrize("database", ["postgres", "mysql"], indirect=True)
def test_entry_with_a_lower_id_that_commits_late_keeps_its_place(env, send):
    env.add(b"hangs", resource="hung")
    with env.database.open() as other, contextlib.ExitStack() as block:
        connection = block.enter_context(other.transaction("late", Grant(7)))
        env.outbox.add(connection, "late", b"1")
        for resource in "abcdefgh":
            env.add(b"other", resource=resource)
        with relaying(env, send, concurrency=16):
            wait_for_sent(env, 8)  # so no statement waits for the open transaction
            block.close()
            env.add(b"2", resource="late", token=8)
            wait_for_sent(env, 10)
    assert send.calls[9:] == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("database", ["mysql"], indirect=True)
def test_responses_that_together_exceed_the_packet_limit_are_recorded(env):
    [(packet,)] = env.sql("SELECT @@max_allowed_packet")
    together = threading.Barrier(4)
    for resource in "abcd":
        env.add(b"mail", resource=resource)

    def send(entry):
        together.wait(TIMEOUT)
        return bytes(packet // 3)

    env.relay(send, concurrency=4)
    assert env.sql("SELECT length(answer) FROM {outbox}") == 4 * [(packet // 3,)]


def test_outage_with_calls_in_flight_repeats_and_starts_none(env, send, caplog):
    env.add(b"hangs", b"next", resource="a")
    env.add(b"hangs", resource="b")
    with relaying(env, send):
        eventually(lambda: len(send.calls) == 2, "both calls start")
        env.database.start_outage()
        send.release.set()
        eventually(lambda: caplog.text.count("cannot record") > 1, "the relay retries")
        assert len(send.calls) == 2
        env.database.end_outage()
        wait_for_sent(env, 3)
    assert send.calls == [b"hangs", b"hangs", b"next"]


@on_sqlite
def test_busy_leader_ends_its_term_in_a_long_outage_and_keeps_its_results(env, monkeypatch):
    monkeypatch.setattr(_relay, "_OUTAGE_TIMEOUT", 0.1)
    env.add(b"1", b"2")
    server = FakeServer(idempotent=False)

    def send(entry):
        if entry.body == b"1":
            env.database.start_outage()
        return server(entry)

    def leadership():
        yield Term(1)  # which never ends by itself
        env.database.end_outage()
        yield FakeTerm(2)

    env.outbox.relay(leadership(), send, concurrency=2)
    assert (server.done, env.database.count("sent IS NOT NULL AND tries = 1")) == ([b"1", b"2"], 2)


@on_sqlite
@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("error", [AttributeError, sqlite3.OperationalError])
def test_error_in_a_log_handler_stops_the_relay(env, send, monkeypatch, concurrency, error):
    def fail_for_entries(record):
        if record.getMessage().startswith("outbox entry"):
            raise error

    monkeypatch.setattr(logging.getLogger("zkfence"), "filters", [fail_for_entries])
    env.add(b"fails")
    with pytest.raises(error):
        env.outbox.relay([Term(1)], send, concurrency=concurrency)
    assert [entry.tries for entry in env.outbox.failed()] == [1]


@on_sqlite
def test_lost_commit_responses_and_failed_scans_repeat_no_call_and_no_try(env, monkeypatch):
    commit, query, counts, calls = _table.Table.commit, _table.Table.scan, Counter(), defaultdict(list)

    def lose_response(*arguments):
        commit(*arguments)
        counts["commits"] += 1
        if counts["commits"] % 3 == 0:
            raise OutcomeUnknown("", Grant(1).stamps("outbox").take(), "the response was lost")

    def fail(*arguments):
        counts["scans"] += 1
        if counts["scans"] % 5 == 0:
            raise StoreFailed("", "the connection was lost")
        return query(*arguments)

    def send(entry):
        calls[entry.resource].append(entry.body)
        if entry.body == b"fails":
            raise ConnectionError

    for resource in "abcdef":
        env.add(b"1", b"2", b"fails", b"blocked", resource=resource)
    monkeypatch.setattr(_table.Table, "commit", lose_response)
    monkeypatch.setattr(_table.Table, "scan", fail)
    with relaying(env, send, *map(Term, range(1, 99)), tries=1):
        eventually(lambda: env.outbox.status().dead_letters == 6, "each resource reaches its failure")
    assert calls == {resource: [b"1", b"2", b"fails"] for resource in "abcdef"}
    assert env.database.count("tries = 1") == 18


@on_sqlite
def test_hung_call_outlives_its_term_and_delays_no_other_resource(env, send, monkeypatch):
    monkeypatch.setattr(_relay, "_DRAIN_TIMEOUT", 0.0)
    env.add(b"hangs", b"next")
    with relaying(env, send, first := Term(1), Term(2)):
        eventually(lambda: send.calls, "the call starts")
        first.ended.set()
        eventually(lambda: env.store.mark("zkfence.outbox").token == 2, "the next term begins")
        env.add(b"other", resource="other")
        wait_for_sent(env, 1)
        send.release.set()
        wait_for_sent(env, 3)
    assert send.calls == [b"hangs", b"other", b"next"]


@on_sqlite
@pytest.mark.parametrize("fails", [False, True])
def test_late_result_does_not_change_what_another_relay_has_recorded(env, send, monkeypatch, fails):
    monkeypatch.setattr(_relay, "_DRAIN_TIMEOUT", 0.0)
    env.add(b"hangs", b"next")

    def late(entry):
        send(entry)
        if fails:
            raise ConnectionError

    def leadership():
        yield term
        env.relay(lambda entry: "from the successor", token=2)
        send.release.set()
        yield FakeTerm(3)

    term = Term(1)
    threading.Thread(target=lambda: (eventually(lambda: send.calls, "the call starts"), term.ended.set())).start()
    env.outbox.relay(leadership(), late, concurrency=2)
    assert send.calls == [b"hangs"]
    assert env.sql("SELECT answer, error, due FROM {outbox}") == 2 * [(b"from the successor", None, None)]


@on_sqlite
def test_replaced_relay_records_and_starts_nothing(env):
    for resource in "ab":
        env.add(b"1", b"2", resource=resource)
    replaced, calls = threading.Barrier(2, action=lambda: env.store.claim("zkfence.outbox", Grant(2))), []

    def send(entry):
        calls.append(entry.body)
        replaced.wait(TIMEOUT)

    with pytest.raises(StaleToken):
        env.relay(send, concurrency=2)
    assert (calls, env.database.count("sent IS NULL")) == ([b"1", b"1"], 4)


@on_sqlite
def test_calls_that_have_not_started_when_the_term_ends_are_withdrawn(env, send):
    class EndsWithTheCommit(FakeTerm):
        ended = False

        def lasts(self, seconds=0.0):
            if threading.current_thread() is not threading.main_thread():
                self.ended = True
            return not self.ended

    for resource in "abc":
        env.add(b"mail", resource=resource)
    env.outbox.relay([EndsWithTheCommit(1)], send, concurrency=4)
    assert (send.calls, env.sql("SELECT tries, error, sent FROM {outbox}")) == ([], 3 * [(0, None, None)])


@on_sqlite
def test_stopped_leadership_keeps_its_lock_until_the_calls_are_recorded(env, monkeypatch):
    monkeypatch.setattr(_relay, "_DRAIN_TIMEOUT", 0.0)
    env.add(b"slow", b"next")
    env.add(b"fast", resource="other")
    together, is_held = threading.Barrier(2), []

    def send(entry):
        together.wait(TIMEOUT)
        leadership.stop()
        if entry.body == b"slow":
            wait_for_sent(env, 1)
            time.sleep(0.1)  # a relay that does not wait would return meanwhile
            is_held.append(FencedLock(zk, "outbox").try_acquire() is None)

    with MemoryZooKeeper() as keeper, connect(keeper.hosts, session_timeout=30) as zk:
        env.outbox.relay(leadership := Leadership(FencedLock(zk, "outbox")), send, concurrency=2)
    assert is_held == [True]
    assert env.sql("SELECT body, error FROM {outbox} WHERE sent IS NULL") == [(b"next", None)]


@on_sqlite
@pytest.mark.parametrize("error", [TypeError, SystemExit])
def test_call_that_stops_the_relay_lets_its_neighbour_finish(env, monkeypatch, error):
    monkeypatch.setattr(_relay, "_DRAIN_TIMEOUT", TIMEOUT)
    env.add(b"stops", resource="a")
    env.add(b"slow", b"next", resource="b")
    together = threading.Barrier(2)

    def send(entry):
        together.wait(TIMEOUT)
        if entry.body == b"slow":
            return eventually(lambda: env.database.count("error = '[in flight] '") == 1, "the other call is recorded")
        if error is SystemExit:
            raise error
        return 200

    with pytest.raises(error):
        env.relay(send, concurrency=2)
    assert env.sql("SELECT body FROM {outbox} WHERE sent IS NOT NULL") == [(b"slow",)]
    assert env.outbox.status().dead_letters == (error is TypeError)


@on_sqlite
def test_interrupted_entries_are_retried_one_at_a_time_and_keep_their_tries(env, monkeypatch):
    monkeypatch.setattr(_crashes, "_PATIENCE", TIMEOUT)
    for resource in "abc":
        env.add(b"mail", resource=resource)
    env.sql("UPDATE {outbox} SET tries = 14, due = '2001-01-01', error = '[in flight] 503'")
    seen = []
    env.relay(lambda entry: seen.append((entry.tries, env.database.count("sent IS NULL"))), concurrency=4)
    assert seen == [(14, 3), (14, 2), (14, 1)]


def test_interruption_of_two_overlapping_retries_costs_neither_a_try(env, send, monkeypatch):
    """Either may have crashed the relay. The slow one is postponed, so that the other one next runs alone."""
    monkeypatch.setattr(_crashes, "_PATIENCE", 0.05)
    for resource in "ab":
        env.add(b"hangs", resource=resource)
    env.sql("UPDATE {outbox} SET tries = 14, error = '[in flight] 503'")
    seen = []
    with relaying(env, send):
        eventually(lambda: len(send.calls) == 2, "both calls run")
        with relaying(env, lambda entry: seen.append((entry.resource, entry.tries)), Term(2)):
            wait_for_sent(env, 1)
    assert seen == [("b", 14)]
    assert [(each.resource, each.tries, each.set_aside) for each in env.outbox.failed()] == [("a", 14, False)]


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_bodies_in_memory_are_bounded_by_the_slots(env):
    for number in range(80):
        env.add(bytes(1 << 20), resource=str(number % 40), token=number + 1)
    tracemalloc.start()
    env.relay(lambda entry: None, concurrency=4)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (env.outbox.status().waiting, peak < 45 << 20) == (0, True)


@contextlib.contextmanager
def process(env, mode, token=1):
    command = [sys.executable, RELAY, type(env.database).__name__.lower(), env.database.address, mode, str(token)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as relay:
        try:
            yield relay
        finally:
            relay.kill()


@pytest.mark.slow
@pytest.mark.parametrize("database", ["postgres"], indirect=True)
@pytest.mark.parametrize("order", [1, -1], ids=["hung first", "killer first"])
def test_entry_that_kills_the_process_beside_a_hung_call_is_the_only_dead_letter(env, order):
    for body in [b"hangs", b"kills"][::order]:
        env.add(body, b"behind", resource=body.decode())
    for number in range(20):
        env.add(b"1", b"2", resource=str(number))
    for token in range(1, 10):
        with process(env, "supervised", token) as relay:
            eventually(
                lambda: (
                    relay.poll() is not None or (env.outbox.status().waiting == 4 and env.outbox.status().dead_letters)
                ),
                "the relay dies, or has nothing more to send",
            )
            if relay.poll() is None and env.outbox.status().dead_letters:
                break
            relay.wait()
    assert [(each.body, each.set_aside) for each in env.outbox.failed() if each.tries] == [(b"kills", True)]
    assert env.database.count("sent IS NOT NULL AND tries = 1") == 40


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("mode", ["interrupt", "until"])
def test_sigterm_records_running_calls_and_a_hung_one_does_not_prevent_the_exit(env, mode):
    env.add(b"waits", b"next", resource="a")
    env.add(b"hangs", resource="b")
    with process(env, mode) as relay:
        assert sorted([relay.stdout.readline(), relay.stdout.readline()]) == ["hangs\n", "waits\n"]
        relay.send_signal(signal.SIGTERM)
        wait_for_sent(env, 1)
        relay.send_signal(signal.SIGTERM)  # ends the grace period
        assert relay.wait() == 143
    unsent = env.sql("SELECT body, error FROM {outbox} WHERE sent IS NULL ORDER BY id")
    assert unsent == [(b"next", None), (b"hangs", "[in flight] ")]


@pytest.mark.slow
@on_sqlite
def test_hung_call_of_a_relay_in_a_daemon_thread_does_not_prevent_the_exit(env):
    env.add(b"hangs")
    with process(env, "daemon") as relay:
        assert relay.stdout.readline() == "hangs\n"
        relay.stdin.close()
        assert relay.wait(TIMEOUT) == 0


@pytest.mark.slow
@on_sqlite
def test_relay_in_a_thread_continues_after_the_main_thread_has_ended(env):
    env.outbox.relay([], print)
    with process(env, "thread") as relay:
        assert relay.stdout.readline() == "the main thread has ended\n"
        env.add(b"mail")
        wait_for_sent(env, 1)
