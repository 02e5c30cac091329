"""``store.transaction()``: a claim and the user's SQL in one commit, for one or several resources."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import asyncio
import contextlib
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine

from tests.tools.lossy_proxy import Proxy
from tests.tools.waiting import eventually, eventually_raises
from zkfence_receivers import (
    Action,
    AlreadyApplied,
    InvalidName,
    MarkCorrupt,
    Mode,
    OutcomeUnknown,
    ReadOnlyStamp,
    Refused,
    StaleToken,
    Stamp,
    StoreBusy,
    StoreFailed,
    TokenRegressed,
    TransactionEnded,
    TurnHeld,
    Unfenced,
    UnsafeStore,
    Verdict,
    admit,
    aio,
)
from zkfence_receivers._postgres._schema import to_ascii
from zkfence_receivers._sql._lost_responses import BlockRequest
from zkfence_receivers.conformance._vectors import VECTORS
from zkfence_receivers.testing._wait import wait_until

from .tools.bench import LOCK, Grant

COMMIT = "COMMIT\0"
LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


def tokens(bench):
    return dict(bench.sql("SELECT resource, token FROM {}.marks"))


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("count", [1, 2, 101])
def test_job_commits_marks_and_rows_together(bench, level, count):
    store, grants = bench.open(), {f"r{number}": Grant(7) for number in range(count)}
    with store.transaction(grants, isolation_level=level) as connection:
        bench.add(connection, 1)
        assert (tokens(bench), bench.rows) == ({}, [])
        settings = "SELECT upper(current_setting('transaction_isolation')), current_setting('lock_timeout')"
        assert connection.execute(settings).fetchone() == (level, "15s")
    assert (tokens(bench), bench.rows) == (dict.fromkeys(grants, 7), [1])
    with pytest.raises(StaleToken), store.transaction("r0", Grant(6)):
        pytest.fail("the block must not run")


def test_transaction_matches_admission_vectors(bench):
    store = bench.open()
    changes = [each for each in VECTORS if each.action in (Action.WRITE, Action.DELETE, Action.CHANGE)]
    assert {each.verdict for each in changes} == set(Verdict)
    for number, vector in enumerate(changes):
        name, mark = f"r{number}", vector.mark
        if mark is not None:
            texts = to_ascii(mark.lock), to_ascii(mark.holder), mark.op, mark.digest, mark.reply
            insert = "INSERT INTO {}.marks VALUES (%s, 1, %s, %s, %s, %s, %s, %s, %s)"
            bench.sql(insert, name, int(mark.token), mark.written and int(mark.written), *texts)
        if vector.data_present:
            bench.sql("INSERT INTO {}.data VALUES (%s, '')", name)
        request, ran = BlockRequest(name, vector.action, vector.stamp, vector.payload), False
        with contextlib.suppress(Refused, AlreadyApplied), store._block([request], "READ COMMITTED"):
            ran = True
        after = admit(mark, vector.stamp, vector.action, request.digest, data_present=vector.data_present).mark
        assert (ran, store.mark(name)) == (vector.verdict is Verdict.ADMITTED, after), vector.name


def test_rollback_leaves_no_claim(bench):
    store = bench.open()
    older = store.claim("a", Grant(6))
    with pytest.raises(KeyError), store.transaction({"a": Grant(7), "b": Grant(7)}) as connection:
        bench.add(connection, 1)
        raise KeyError
    assert (tokens(bench), bench.rows) == ({"a": 6}, [])
    older.write(b"still the newest that the store knows")


@pytest.mark.parametrize("stale", ["a", "b", "c"])
def test_one_stale_grant_rejects_whole_job(bench, stale):
    store = bench.open()
    store.claim(stale, Grant(8))
    with pytest.raises(StaleToken) as caught, store.transaction({name: Grant(7) for name in "cab"}):
        pytest.fail("the block must not run")
    assert (caught.value.resource, tokens(bench)) == (stale, {stale: 8})


def test_job_raises_same_errors_as_claim(bench):
    class Current(Grant):
        def diagnose(self, error):
            return TokenRegressed(error.resource, error.stamp, error.mark)

    store = bench.open()
    store.claim("restored", Grant(8))
    store.claim("corrupt", Grant(5))
    bench.sql("UPDATE {}.marks SET written = 6 WHERE resource = 'corrupt'")
    bench.sql("INSERT INTO {}.data VALUES ('unmarked', '')")
    for name, grant, error in [
        ("restored", Current(7), TokenRegressed),
        ("corrupt", Grant(7), MarkCorrupt),
        ("unmarked", Grant(7), Unfenced),
        ("new", Grant(7, Mode.READ), ReadOnlyStamp),
    ]:
        with pytest.raises(error), store.transaction({"first": Grant(7), name: grant}):
            pytest.fail("the block must not run")
    assert tokens(bench) == {"restored": 8, "corrupt": 5}


def test_job_checks_durability(bench):
    bench.sql("ALTER SYSTEM SET full_page_writes = off")
    try:
        bench.sql("SELECT pg_reload_conf()")
        assert wait_until(lambda: bench.sql("SHOW full_page_writes") == [("off",)], timeout=60.0)
        with pytest.raises(UnsafeStore, match="full_page_writes"), bench.open().transaction("r", Grant(7)):
            pytest.fail("the block must not run")
    finally:
        bench.sql("ALTER SYSTEM RESET full_page_writes")
        bench.sql("SELECT pg_reload_conf()")
        assert wait_until(lambda: bench.sql("SHOW full_page_writes") == [("on",)], timeout=60.0)


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        (("r",), TypeError, r"transaction\(resource, grant\)"),
        ((["r"], Grant(7)), TypeError, "mapping"),
        (({"r": Grant(7)}, object()), TypeError, "session="),
        (({},), ValueError, "empty"),
        (({"r": 7},), TypeError, "Grant or a Stamp"),
        (("", Grant(7)), InvalidName, "empty"),
    ],
)
def test_invalid_arguments_are_rejected(bench, arguments, error, text):
    with pytest.raises(error, match=text):
        bench.open().transaction(*arguments)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("has_mark", [False, True])
def test_job_waits_for_previous_holder_and_sees_its_rows(bench, level, has_mark):
    store = bench.open()
    if has_mark:
        store.claim("b", Grant(6))

    def newer():
        with store.transaction({"a": Grant(8), "b": Grant(8)}, isolation_level=level) as connection:
            return connection.execute(bench.qualify("SELECT n FROM {}.rows")).fetchall()

    with ThreadPoolExecutor(1) as executor:
        with store.transaction("b", Grant(7)) as connection:
            bench.add(connection, 1)
            seen = executor.submit(newer)
            bench.wait_for_blocked_session()
        assert seen.result() == [(1,)]


def test_concurrent_transfers_neither_deadlock_nor_lose_updates(bench):
    store, delegate = bench.open(), Stamp(7, LOCK, "guid")
    bench.add(bench.connection, -500)

    def job(names):
        with store.transaction(dict.fromkeys(names, delegate)) as connection:
            [(number,)] = connection.execute(bench.qualify("SELECT n FROM {}.rows"))
            connection.execute(bench.qualify("UPDATE {}.rows SET n = %s"), [number + 1])

    with ThreadPoolExecutor(6) as executor:
        list(executor.map(job, ["ab", "ba", "bc", "cb", "ca", "ac"] * 20))
    assert bench.rows == [-380]


def test_nested_request_on_any_job_resource_raises(bench):
    store, grant = bench.open(), Grant(7)
    with store.transaction({"a": grant, "b": grant}), pytest.raises(TurnHeld):
        store.claim("b", grant)


def test_commit_and_chain_raises_transaction_ended(bench):
    with pytest.raises(TransactionEnded) as caught, bench.open().transaction("r", Grant(7)) as connection:
        bench.add(connection, 1)
        connection.execute("/**/ COMMIT AND CHAIN")
        bench.add(connection, 2)
    assert (caught.value.committed, bench.rows) == (True, [1])


def test_deferred_trigger_error_propagates_unchanged(bench):
    bench.sql("CREATE FUNCTION {}.fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / 0; END'")
    bench.sql(
        "CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON {}.rows INITIALLY DEFERRED "
        "FOR EACH ROW EXECUTE FUNCTION {}.fail()"
    )
    with pytest.raises(psycopg.errors.DivisionByZero), bench.open().transaction("r", Grant(7)) as connection:
        bench.add(connection, 1)


class TestLostCommit:
    @pytest.fixture
    def proxy(self, bench):
        with Proxy(bench.server.port) as proxy:
            yield proxy

    @pytest.fixture
    def job(self, bench, proxy):
        store = bench.open(bench.server.dsn_at(proxy.port), max_connections=1)
        return store.transaction({"a": Grant(7), "b": Grant(7)})

    def test_lost_commit_request_changes_nothing(self, bench, proxy, job):
        with pytest.raises(StoreFailed, match="nothing was changed"), job as connection:
            bench.add(connection, 1)
            proxy.lose_request(COMMIT)
        assert (tokens(bench), bench.rows) == ({}, [])

    @pytest.mark.parametrize("taken_over", ["", "a", "b", "ab"])
    def test_lost_commit_response_is_resolved_unless_all_marks_were_overwritten(self, bench, proxy, job, taken_over):
        outcome = pytest.raises(OutcomeUnknown) if taken_over == "ab" else contextlib.nullcontext()
        with outcome, job as connection:
            bench.add(connection, 1)
            proxy.lose_reply(COMMIT, then=lambda: [bench.open().claim(name, Grant(8)) for name in taken_over])
        assert (proxy.lost, bench.rows) == (True, [1])

    def test_partial_commit_is_not_reported_as_success(self, bench, proxy, job):
        with pytest.raises(TransactionEnded), job as connection:
            bench.add(connection, 1)
            connection.execute("/**/ COMMIT AND CHAIN")
            bench.add(connection, 2)
            proxy.lose_request("pg_current_xact_id_if_assigned")
        assert (proxy.lost, bench.rows) == (True, [1])

    def test_outcome_lookup_waits_for_commit_in_progress(self, bench, job):
        bench.sql(
            "CREATE FUNCTION {}.wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN LOCK {}.resets; RETURN new; END'"
        )
        bench.sql(
            "CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON {}.rows INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION {}.wait()"
        )
        blocked = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
        finished = threading.Event()

        def disconnect_during_commit(connection, blocker):
            assert wait_until(lambda: bench.sql(blocked) == [(1,)], timeout=60.0)
            with socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
            assert wait_until(lambda: finished.is_set() or bench.sql(blocked) == [(2,)], timeout=60.0)
            blocker.rollback()

        with ThreadPoolExecutor(1) as executor, bench.server.connect() as blocker:
            blocker.execute(bench.qualify("LOCK {}.resets"))
            try:
                with job as connection:
                    bench.add(connection, 1)
                    disconnecting = executor.submit(disconnect_during_commit, connection, blocker)
            finally:
                finished.set()
            disconnecting.result()
        assert bench.rows == [1]


def test_async_job_is_all_or_nothing(bench):
    insert = bench.qualify("INSERT INTO {}.rows VALUES (%s)")

    async def main():
        async with aio.PostgresReceiver(bench.server.dsn, schema=bench.schema) as store:
            async with store.transaction("b", Grant(8)) as connection:
                await connection.execute(insert, [1])
            with pytest.raises(StaleToken):
                async with store.transaction({"a": Grant(7), "b": Grant(7)}) as connection:
                    await connection.execute(insert, [2])
            assert tokens(bench) == {"b": 8}
            async with store.transaction({"a": Grant(9), "b": Grant(9)}) as connection:
                await connection.execute(insert, [3])

    asyncio.run(main())
    assert (tokens(bench), bench.rows) == ({"a": 9, "b": 9}, [1, 3])


@pytest.mark.usefixtures("long_timeouts_after_termination")
def test_job_terminates_holder_stalled_in_copy(bench):
    def take_over():
        store = bench.open(lock_timeout=1.0, idle_timeout=0.2)
        try:
            with store.transaction({"a": Grant(8), "b": Grant(8)}) as newer:
                bench.add(newer, 2)
        except StoreBusy as error:
            if error.resource != "a":
                raise
            return False  # On a loaded machine, the timeout can expire before the job reaches "b".
        return True

    holder = bench.open(lock_timeout=100, idle_timeout=90)
    with (
        pytest.raises(StaleToken),
        holder.transaction("b", Grant(7)) as connection,
        connection.cursor().copy(bench.qualify("COPY {}.rows FROM STDIN")) as copy,
    ):
        copy.write_row([1])
        eventually(take_over, "the job reaches the locked mark")
    assert bench.rows == [2]


def test_store_busy_names_locked_resource(bench):
    store = bench.open(lock_timeout=0.4, idle_timeout=0.2)
    bench.open().claim("b", Grant(6))

    def job():
        with store.transaction({"a": Grant(7), "b": Grant(7)}):
            pytest.fail("the block must not run")

    with bench.server.connect() as other:
        other.execute(bench.qualify("SELECT FROM {}.marks FOR UPDATE"))
        error = eventually_raises(StoreBusy, "'b'", job)
    assert (error.resource, tokens(bench)) == ("b", {"b": 6})


def test_lost_commit_response_is_resolved_using_database_of_session(bench):
    """A receiver that points at another database must not report a committed job as failed."""
    bench.sql("CREATE DATABASE {}")
    with (
        Proxy(bench.server.port) as proxy,
        bench.open(f"{bench.server.dsn} dbname={bench.schema}") as other_store,
        create_engine(
            "postgresql+psycopg://",
            creator=lambda: psycopg.connect(bench.server.dsn_at(proxy.port)),
            poolclass=NullPool,
        ).connect() as session,
    ):
        other_store.migrate()
        with other_store.transaction("r", Grant(7), session):
            session.exec_driver_sql(bench.qualify("INSERT INTO {}.rows VALUES (1)"))
            proxy.lose_reply(COMMIT)
    assert (proxy.lost, bench.rows) == (True, [1])


def test_delegate_is_told_not_to_commit(bench):
    with pytest.raises(OutcomeUnknown, match="do not commit"), bench.open().transaction("r", Stamp(7)) as connection:
        connection.execute("/**/ COMMIT")


@pytest.mark.slow
def test_time_for_locking_free_rows_is_not_a_wait(bench):
    store = bench.open(lock_timeout=1.5, idle_timeout=1)
    body = "BEGIN PERFORM pg_sleep(0.01); RETURN NULL; END"
    bench.sql(f"CREATE FUNCTION {{}}.slow() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    bench.sql("CREATE TRIGGER slow AFTER INSERT ON {}.marks FOR EACH STATEMENT EXECUTE FUNCTION {}.slow()")
    with store.transaction({f"r{number}": Grant(7) for number in range(160)}) as conn:
        bench.add(conn, 1)
    assert bench.rows == [1]
