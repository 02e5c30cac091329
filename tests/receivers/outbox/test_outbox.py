"""The transactional outbox, in which a single relay makes external calls after the transaction commits."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import gevent
import pytest

from zkfence_receivers import InvalidName, MemoryReceiver, Outbox, OutboxEntry, ReceiverError, StaleToken

from ..postgres.tools.bench import Grant
from .tools.databases import Database


class Term:
    """A fake leadership term that ends when the relay becomes idle."""

    def __init__(self, token: int) -> None:
        self.grant = Grant(token)

    def __enter__(self) -> Grant:
        return self.grant

    def __exit__(self, *error: object) -> None: ...

    def lasts(self, seconds: float = 0.0) -> bool:
        return seconds == 0


class Server:
    """A fake destination for outbox entries. With ``idempotent``, it ignores repeated keys."""

    def __init__(self, *, remembers: bool = True) -> None:
        self.done: list[bytes] = []
        self._remembers = remembers
        self._answers: dict[str, bytes] = {}

    def __call__(self, entry: OutboxEntry) -> bytes:
        if entry.key not in self._answers or not self._remembers:
            self.done.append(entry.body)
            self._answers[entry.key] = b"did " + entry.body
        return self._answers[entry.key]


class Desk:
    """An outbox with helpers that add entries and run a relay."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self.sql = database.sql
        self.store = database.open()
        self.outbox = Outbox(self.store)

    def add(self, *bodies: bytes, resource: str = "order-7") -> None:
        handle = self.store.claim(resource, Grant(7))
        for body in bodies:
            with handle.transaction() as connection:
                self.outbox.add(connection, resource, body)

    def relay(self, send: Callable[[OutboxEntry], object], *, token: int = 1, **options: Any) -> None:
        self.outbox.relay([Term(token)], send, **options)

    def let_time_pass(self) -> None:
        """Make all scheduled retries due."""
        self.sql("UPDATE {outbox} SET due = '2001-01-01' WHERE due < '9000-01-01'")


@pytest.fixture
def desk(database: Database) -> Iterator[Desk]:
    desk = Desk(database)
    yield desk
    desk.store.close()


def test_entry_commits_atomically_with_data(desk: Desk) -> None:
    handle, server = desk.store.claim("order-7", Grant(7)), Server()
    with handle.transaction() as connection:
        desk.database.run(connection, "INSERT INTO numbers VALUES ('order-7', 1)")
        key = desk.outbox.add(connection, "order-7", b"mail")
    with pytest.raises(LookupError), handle.transaction() as connection:  # noqa: PT012
        desk.outbox.add(connection, "order-7", b"never")
        raise LookupError

    desk.relay(server)

    assert server.done == [b"mail"]
    assert desk.sql("SELECT o.answer FROM {outbox} AS o WHERE o.key = %s", key) == [(b"did mail",)]


def test_add_requires_transaction_on_same_resource(desk: Desk) -> None:
    handle, other = desk.store.claim("order-7", Grant(7)), desk.store.claim("order-8", Grant(7))
    with other.transaction():
        pass
    with handle.transaction() as connection, pytest.raises(ReceiverError, match="not in a transaction"):
        desk.outbox.add(connection, "order-8", b"mail")
    with (
        contextlib.closing(desk.database.connect()) as mine,
        pytest.raises(ReceiverError, match="not in a transaction"),
    ):
        desk.outbox.add(mine, "order-7", b"mail")
    with handle.transaction() as connection, pytest.raises(InvalidName, match="at most 255 bytes"):
        desk.outbox.add(connection, 100 * "long", b"mail")
    with pytest.raises(TypeError, match=r"the connection that transaction\(\) yielded"):
        desk.outbox.add(handle, "order-7", b"mail")
    with handle.transaction() as connection, pytest.raises(TypeError, match="encode it first"):
        desk.outbox.add(connection, "order-7", "mail")  # type: ignore[arg-type]


def test_entry_is_resent_with_same_key_after_relay_crash(desk: Desk) -> None:
    desk.add(b"pay")
    remembering, forgetful = Server(), Server(remembers=False)

    def send_and_die(entry: OutboxEntry) -> bytes:
        remembering(entry)
        forgetful(entry)
        raise SystemExit

    with pytest.raises(SystemExit):
        desk.relay(send_and_die)
    desk.relay(remembering, token=2)
    desk.sql("UPDATE {outbox} SET sent = NULL")
    desk.relay(forgetful, token=3)

    assert remembering.done == [b"pay"]
    assert forgetful.done == [b"pay", b"pay"]


def test_relay_superseded_during_send_records_nothing_and_stops(desk: Desk) -> None:
    desk.add(b"1", b"2")
    server, calls = Server(), []

    def paused(entry: OutboxEntry) -> bytes:
        desk.relay(server, token=2)
        calls.append(entry.body)
        raise TimeoutError

    with pytest.raises(StaleToken):
        desk.relay(paused)

    assert (server.done, calls, desk.outbox.failed()) == ([b"1", b"2"], [b"1"], [])


def test_delivery_is_recorded_after_lock_loss_without_successor(desk: Desk) -> None:
    desk.add(b"1")
    term, server = Term(1), Server(remembers=False)

    def send(entry: OutboxEntry) -> bytes:
        term.grant.lost = LookupError()
        return server(entry)

    desk.outbox.relay([term], send)
    desk.relay(server, token=2)

    assert server.done == [b"1"]


def test_failed_entry_blocks_only_its_own_resource(desk: Desk) -> None:
    desk.add(b"a1", b"a2", resource="a")
    desk.add(b"b1", resource="b")
    server, down = Server(), True

    def send(entry: OutboxEntry) -> bytes:
        if down and entry.resource == "a":
            raise ConnectionError("a is dówn\0")
        return server(entry)

    desk.relay(send)
    assert server.done == [b"b1"]
    [failed] = desk.outbox.failed()
    assert (failed.body, failed.error, failed.set_aside) == (b"a1", r"ConnectionError('a is d\xf3wn\x00')", False)

    down = False
    desk.sql("UPDATE {outbox} SET due = '2999-01-01' WHERE due IS NOT NULL")
    desk.relay(send, token=2)
    assert server.done == [b"b1"]
    desk.let_time_pass()
    desk.relay(send, token=3)
    assert (server.done, desk.outbox.failed()) == ([b"b1", b"a1", b"a2"], [])


def test_failing_entry_is_dead_lettered_until_retried_manually(desk: Desk) -> None:
    desk.add(b"poison", b"next")
    tried = []

    def send(entry: OutboxEntry) -> None:
        tried.append(entry.body)
        raise ConnectionError

    for token in range(1, 6):
        desk.relay(send, token=token, tries=3)
        desk.let_time_pass()
    [poison] = desk.outbox.failed()
    assert (len(tried), poison.body, poison.tries, poison.set_aside) == (3, b"poison", 3, True)

    server = Server()
    assert (desk.outbox.retry(poison.key), desk.outbox.retry()) == (1, 0)
    desk.relay(server, token=6)
    assert server.done == [b"poison", b"next"]


def test_non_bytes_response_is_stored_without_retry(desk: Desk) -> None:
    answers = {b"mail": {}, b"text": "ö", b"buffer": bytearray(b"ok")}  # smtplib returns {}.
    desk.add(*answers)

    desk.relay(lambda entry: answers.pop(entry.body))

    assert desk.sql("SELECT answer FROM {outbox} ORDER BY id") == [(b"{}",), ("ö".encode(),), (b"ok",)]


def test_unprintable_response_or_error_is_recorded(desk: Desk) -> None:
    class Mute(Exception):
        def __repr__(self) -> str:
            raise AttributeError

        __str__ = __repr__

    def send(entry: OutboxEntry) -> Mute:
        if entry.body == b"fails":
            raise Mute
        return Mute()

    desk.add(b"mail", b"fails")
    desk.relay(send)

    said = "<unprintable Mute: AttributeError>"
    assert desk.sql("SELECT answer FROM {outbox} WHERE sent IS NOT NULL") == [(said.encode(),)]
    assert [entry.error for entry in desk.outbox.failed()] == [said]


def test_unawaited_coroutine_counts_as_failure(desk: Desk) -> None:
    async def send(entry: OutboxEntry) -> None: ...

    desk.add(b"mail")
    with pytest.warns(RuntimeWarning, match="never awaited"):
        desk.relay(send)
    [failed] = desk.outbox.failed()
    assert "asyncio.run()" in str(failed.error)


def test_generator_does_not_count_as_delivered(desk):
    def send(entry):
        yield

    desk.add(b"mail")
    desk.relay(send)
    assert len(desk.outbox.failed()) == 1


def test_future_counts_as_delivered_only_on_success(desk):
    desk.add(b"7", b"not a number")
    with ThreadPoolExecutor(1) as pool:
        desk.relay(lambda entry: pool.submit(int, entry.body))
    assert desk.sql("SELECT answer FROM {outbox} WHERE sent IS NOT NULL") == [(b"7",)]
    assert [entry.body for entry in desk.outbox.failed()] == [b"not a number"]


@pytest.mark.parametrize("timeout", [gevent.Timeout, asyncio.CancelledError])
def test_timeout_or_cancellation_counts_as_failed_attempt(desk: Desk, timeout: Any) -> None:
    def send(entry: OutboxEntry) -> None:
        raise timeout

    desk.add(b"mail")
    desk.relay(send)
    [failed] = desk.outbox.failed()
    assert failed.tries  # Usually 1, but a retry is due after one second.
    assert timeout.__name__ in str(failed.error)


def test_first_retry_waits_at_least_one_second(desk: Desk) -> None:
    desk.add(b"mail")
    tried = []

    def fail(entry: OutboxEntry) -> None:
        tried.append(time.monotonic())
        raise TimeoutError

    for token in itertools.count(1):
        desk.relay(fail, token=token)
        if len(tried) > 1:
            break
    assert tried[1] - tried[0] > 0.99


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit, gevent.GreenletExit])
def test_relay_shutdown_does_not_mark_entry_failed(desk: Desk, end: type[BaseException]) -> None:
    def send(entry: OutboxEntry) -> None:
        raise end

    desk.add(b"mail")
    with pytest.raises(end):
        desk.relay(send)
    assert desk.outbox.failed() == []


def test_retry_backoff_doubles_up_to_limit(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    desk.add(b"mail")

    def fail(entry: OutboxEntry) -> None:
        raise TimeoutError

    for token in range(1, 16):
        desk.relay(fail, token=token)
        desk.let_time_pass()

    assert [int(pause) for pause in re.findall(r"retrying in (\d+) s", caplog.text)] == [
        *(2**tries for tries in range(13)),
        2**12,
    ]
    assert "dead-lettered" in caplog.text


def test_database_failure_does_not_cause_duplicate_send(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    class MendingTerm(Term):
        def lasts(self, seconds: float = 0.0) -> bool:
            if seconds and desk.database.broken:
                desk.database.mend()
                return True
            return not seconds

    desk.add(b"1", b"2")
    server = Server(remembers=False)

    def send(entry: OutboxEntry) -> bytes:
        desk.database.break_down()
        return server(entry)

    desk.outbox.relay([MendingTerm(1)], send)

    assert server.done == [b"1", b"2"]
    assert "cannot record" in caplog.text


def test_relay_recovers_from_database_outage(desk: Desk, caplog: pytest.LogCaptureFixture) -> None:
    def leadership() -> Iterator[Term]:
        desk.database.break_down()
        yield Term(1)
        desk.database.mend()
        yield Term(2)

    desk.add(b"1")
    server = Server()
    desk.outbox.relay(leadership(), server)

    assert server.done == [b"1"]
    assert "database error" in caplog.text


def test_entries_are_sent_only_once_durable(desk: Desk) -> None:
    """A commit can be visible before it is on disk, so the relay commits first to flush all earlier commits."""

    def op() -> int:
        mark = desk.store.mark("zkfence.outbox")
        assert mark is not None
        return mark.op

    class LookingTerm(Term):
        def lasts(self, seconds: float = 0.0) -> bool:
            before.append(op())
            return super().lasts(seconds)

    before: list[int] = []
    desk.add(b"1")
    desk.outbox.relay([LookingTerm(1)], lambda entry: before.append(op()))
    looked, _, sending, *_ = before
    assert looked < sending


def test_backlog_of_large_entries_uses_bounded_memory(desk: Desk) -> None:
    desk.add(*40 * [bytes(1 << 20)])
    sent = []
    tracemalloc.start()
    desk.relay(lambda entry: sent.append(len(entry.body)))
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (len(sent), most < 35 << 20) == (40, True)


def test_invalid_relay_arguments_raise_immediately(desk: Desk) -> None:
    with pytest.raises(TypeError, match=r"relay\(Leadership\(lock\), send\)"):
        desk.outbox.relay(object(), Server())  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="a function that sends"):
        desk.relay(None)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="at least 1"):
        desk.relay(Server(), tries=0)


def test_non_transactional_store_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"PostgresReceiver, MySQLReceiver or SqliteReceiver, not .*MemoryReceiver"):
        Outbox(MemoryReceiver())  # type: ignore[arg-type]


@pytest.mark.parametrize("database", ["postgres", "mysql"], indirect=True)
def test_missing_outbox_table_error_suggests_migrate(desk: Desk) -> None:
    desk.sql("DROP TABLE {outbox}")
    with pytest.raises(ReceiverError, match=r"receiver.migrate\(\)"):
        desk.add(b"mail")
    with pytest.raises(ReceiverError, match=r"receiver.migrate\(\)"):
        desk.relay(Server())
    desk.store.migrate()
    desk.add(b"mail")


@pytest.mark.parametrize("database", ["sqlite"], indirect=True)
def test_sqlite_table_is_created_on_first_use(desk: Desk) -> None:
    assert desk.outbox.failed() == []
    desk.sql("DROP TABLE {outbox}")
    desk.add(b"mail")
