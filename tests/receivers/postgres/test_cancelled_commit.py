"""A server that logs statements can report a cancellation after a commit. The receiver reports the true outcome."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.tools.postgres_standby import cancelled_once_confirmed
from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import StoreBusy
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalPgBouncer, LocalPostgres

from .test_standby import unreachable_standby
from .tools.bench import Bench, Grant
from .tools.clients import done, entered, opened

SLOW_TRIGGER = """
CREATE FUNCTION {{}}.slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(100); RETURN NEW; END';
CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON {{}}.{table} {when} FOR EACH ROW EXECUTE FUNCTION {{}}.slow()"""
SLEEPING = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'"


@pytest.fixture(scope="module")
def server():
    with LocalPostgres(
        config={"wal_level": "replica", "max_wal_senders": 2, "log_min_duration_statement": 0}
    ) as server:
        yield server


@pytest.fixture
def bench(server):
    with contextlib.closing(Bench(server)) as bench:
        yield bench


def cancel_after_commit(bench, request):
    """Run ``request``, and cancel its COMMIT so late that it succeeds. ``bench`` may also be an ORM's database."""
    with ThreadPoolExecutor() as pool:
        with unreachable_standby(bench, pool) as waiting:
            running = pool.submit(request)
            eventually(waiting, "the commit waits")
            with cancelled_once_confirmed(bench.server, [pid for pid, _ in waiting()]):
                bench.sql("ALTER SYSTEM RESET synchronous_standby_names")
                bench.sql("SELECT pg_reload_conf()")
        running.result()


def cancel_in_trigger(bench):
    eventually(lambda: bench.sql(f"SELECT pg_cancel_backend(pid) {SLEEPING}"), "the trigger runs")


@pytest.mark.parametrize("kind", ["blocking-conninfo", *slow("blocking-connection", "asyncio-conninfo")])
def test_block_that_committed_despite_cancellation_succeeds(bench, kind):
    async def block():
        async with opened(bench, kind) as store, entered(store.transaction("r", Grant(7))) as connection:
            await done(connection.execute(bench.qualify("INSERT INTO {}.rows VALUES (1)")))

    cancel_after_commit(bench, lambda: asyncio.run(block()))
    assert bench.rows == [1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking-conninfo", "asyncio-conninfo"])
@pytest.mark.parametrize("has_pipelines", [True, False])  # libpq has them from version 14 on
def test_write_that_committed_despite_cancellation_succeeds(bench, kind, has_pipelines, monkeypatch):
    async def write():
        async with opened(bench, kind) as store:
            await done(store.apply_stamped("r", b"new", stamp(7)))

    for pipeline in psycopg.Pipeline, psycopg.AsyncPipeline:
        monkeypatch.setattr(pipeline, "is_supported", lambda *_: has_pipelines)
    cancel_after_commit(bench, lambda: asyncio.run(write()))
    assert bench.open().claim("r", Grant(8)).read() == b"new"


def test_write_succeeds_if_late_cancellation_breaks_pipeline(bench, monkeypatch):
    """psycopg raises IndexError if the error arrives together with the last result, which a test cannot schedule."""
    leave = psycopg.Pipeline.__exit__

    def leave_and_fail(pipeline, *exception):
        leave(pipeline, *exception)
        if bench.sql("SELECT 1 FROM {}.data"):
            monkeypatch.undo()
            raise IndexError("pop from an empty deque")

    monkeypatch.setattr(psycopg.Pipeline, "__exit__", leave_and_fail)
    assert bench.open().apply_stamped("r", b"new", stamp(7)).duplicate


@pytest.mark.slow
@pytest.mark.parametrize("situation", ["alone", "newer holder", "full pooler"])
def test_commit_that_was_cancelled_in_time_raises_driver_error(bench, situation):
    bench.sql(SLOW_TRIGGER.format(table="rows", when="INITIALLY DEFERRED"))

    def block(store):
        with store.transaction("r", Grant(7)) as connection:
            bench.add(connection, 1)

    with contextlib.ExitStack() as stack:
        dsn = bench.server.dsn
        if situation == "full pooler":
            config = {"pool_mode": "session", "default_pool_size": 1, "query_wait_timeout": 10}
            dsn = stack.enter_context(LocalPgBouncer(bench.server, config=config)).dsn
        store = bench.open(stack.enter_context(psycopg.connect(dsn)))
        pool = stack.enter_context(ThreadPoolExecutor())
        running = pool.submit(block, store)
        if situation == "newer holder":
            eventually(lambda: bench.sql(f"SELECT pid {SLEEPING}"), "the trigger runs")
            pool.submit(bench.open().claim, "r", Grant(8))
            eventually(lambda: bench.sql("SELECT pid FROM pg_locks WHERE NOT granted"), "the claim waits")
        cancel_in_trigger(bench)
        error = running.exception()
    assert (type(error), error.__cause__, bench.rows) == (psycopg.errors.QueryCanceled, None, [])


@pytest.mark.slow
@pytest.mark.parametrize("has_pipelines", [True, False])
def test_write_that_was_cancelled_in_time_is_not_retried(bench, has_pipelines, monkeypatch):
    monkeypatch.setattr(psycopg.Pipeline, "is_supported", lambda *_: has_pipelines)
    bench.sql(SLOW_TRIGGER.format(table="data", when="INITIALLY IMMEDIATE"))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(bench.open().apply_stamped, "r", b"new", stamp(7))
        cancel_in_trigger(bench)
        error = running.exception()
    assert (type(error), type(error.__cause__)) == (StoreBusy, psycopg.errors.QueryCanceled)
    assert bench.open().mark("r") is None
