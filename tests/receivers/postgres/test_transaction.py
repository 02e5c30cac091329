"""``handle.transaction()`` runs the user's SQL while holding the mark's row lock."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import Any

import psycopg
import pytest
from psycopg import errors, sql
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from tests.tools.events import capture_events, errors_in
from tests.tools.waiting import Stopwatch, eventually
from zkfence import LockLost
from zkfence_receivers import (
    MarkCorrupt,
    OutcomeUnknown,
    OutOfOrder,
    ReadOnlyStamp,
    ReceiverError,
    StaleToken,
    Stamp,
    StoreBusy,
    StoreFailed,
    Token,
    TransactionEnded,
    TurnHeld,
)
from zkfence_receivers._postgres._executor import BorrowedConnection
from zkfence_receivers.endpoints import caller
from zkfence_receivers.testing._signals import freeze
from zkfence_receivers.words import Mode

from .tools.bench import LOCK, Bench, Change, Grant, long_timeouts

LEVELS: list[Any] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]


@pytest.mark.parametrize("level", LEVELS)
def test_clean_exit_commits_user_sql_and_op(bench: Bench, level: Any) -> None:
    handle = bench.open().claim("r", Grant(7))
    with handle.transaction(isolation_level=level) as conn:
        assert conn.execute("SHOW transaction_isolation").fetchone() == (level.lower(),)
        bench.add(conn, 1)
        assert bench.rows == []
    assert (bench.rows, bench.op()) == ([1], 2)
    mark = bench.open().mark("r")
    assert mark is not None
    assert mark.written == 7


def test_endpoint_block_can_enter_and_exit_in_different_threads(bench: Bench) -> None:
    handle = bench.open().claim("r", caller(Stamp(Token(7), op=1).to_headers()))
    block = handle.transaction()
    with ThreadPoolExecutor(1) as another:
        conn = another.submit(block.__enter__).result()
    bench.add(conn, 1)
    with pytest.raises(TurnHeld):
        handle.write(b"would wait for the end of the block")
    block.__exit__(None, None, None)
    assert bench.rows == [1]
    handle.write(b"data")


def test_unknown_isolation_level_is_rejected(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    wrong: Any = "READ COMMITTED; DROP TABLE rows"
    with pytest.raises(ValueError, match="isolation_level"):
        handle.transaction(isolation_level=wrong)


def test_user_exception_rolls_back_and_propagates(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    error = LookupError("mine")
    with pytest.raises(LookupError) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        raise error
    assert caught.value is error
    assert (bench.rows, bench.op()) == ([], 1)
    with handle.transaction() as conn:
        bench.add(conn, 2)
    assert (bench.rows, bench.op()) == ([2], 3)  # The failed block's op number is skipped.


def raise_user_error(_: psycopg.Connection[Any]) -> None:
    raise LookupError


def divide_by_zero(conn: psycopg.Connection[Any]) -> None:
    conn.execute("SELECT 1/0")


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [((1, 100), errors.CheckViolation), ((1, 1), errors.UniqueViolation)],
    ids=["in the block", "at commit"],
)
def test_constraint_violation_rolls_back_and_raises_psycopg_error(
    bench: Bench, numbers: tuple[int, ...], expected: type[Exception]
) -> None:
    handle = bench.open().claim("r", Grant(7))
    for _ in range(2):  # The second attempt must not be treated as a duplicate.
        with pytest.raises(expected), handle.transaction() as conn:
            bench.add(conn, *numbers)
        assert (bench.rows, bench.op()) == ([], 1)
    with handle.transaction() as conn:
        bench.add(conn, 5)
    assert bench.rows == [5]


def test_suppressed_statement_error_raises_store_failed(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    with pytest.raises(StoreFailed, match="a statement failed"), handle.transaction() as conn:
        bench.add(conn, 1)
        with pytest.raises(errors.DivisionByZero):
            divide_by_zero(conn)
    assert (bench.rows, bench.op()) == ([], 1)


def test_savepoints_are_supported(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    with handle.transaction() as conn:
        with conn.transaction():
            bench.add(conn, 1)
        with pytest.raises(errors.CheckViolation), conn.transaction():
            bench.add(conn, 2, 100)
    assert bench.rows == [1]


COMMITS = [
    *(None, "COMMIT", " end;", "COMMIT AND CHAIN", b"COMMIT", t"COMMIT", t" {t'COMMIT':q}"),
    *(sql.SQL("COMMIT"), sql.SQL("{} AND CHAIN").format(sql.SQL("COMMIT")), t"{sql.SQL('END'):q}"),
]


@pytest.mark.parametrize("statement", COMMITS)
def test_commit_is_refused_before_it_is_sent(bench, statement):
    handle = bench.open().claim("r", Grant(7))
    with pytest.raises(TransactionEnded, match="not sent") as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        conn.execute(statement) if statement else conn.commit()
    with handle.transaction() as conn:
        bench.add(conn, 2)
    assert (caught.value.committed, bench.rows) == (False, [2])


def test_values_and_names_in_a_statement_are_not_taken_for_a_commit(bench):
    word = "COMMIT"
    with bench.open().transaction("r", Grant(7)) as conn:
        for query in t"SELECT {word} AS {word:i}", sql.SQL("SELECT {}").format(word):
            assert conn.execute(query).fetchall() == [(word,)]


# Commits that reach the server, because they use a cursor or follow a comment.
MANUAL_ENDINGS: dict[str, tuple[Change, bool]] = {
    "COMMIT": (lambda conn: conn.cursor().execute("COMMIT"), True),
    "COMMIT; BEGIN": (lambda conn: conn.execute("/**/ COMMIT; BEGIN"), True),
    "COMMIT AND CHAIN": (lambda conn: conn.execute("/**/ COMMIT AND CHAIN"), True),
    "ROLLBACK": (lambda conn: conn.execute("ROLLBACK"), False),
    "ROLLBACK; BEGIN": (lambda conn: conn.execute("ROLLBACK; BEGIN"), False),
}


@pytest.mark.parametrize("then", [False, True], ids=["then exits", "then continues"])
@pytest.mark.parametrize("ending", MANUAL_ENDINGS)
def test_manual_commit_or_rollback_is_detected(bench: Bench, ending: str, then: bool) -> None:
    handle = bench.open().claim("r", Grant(7))
    change, committed = MANUAL_ENDINGS[ending]
    with pytest.raises(TransactionEnded) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        change(conn)
        if then:
            bench.add(conn, 2)
    assert caught.value.committed is committed
    assert (bench.rows, bench.op()) == (([1], 2) if committed else ([], 1))
    with handle.transaction() as conn:
        bench.add(conn, 3)
    assert 3 in bench.rows


@pytest.mark.parametrize("suppressed", [False, True])
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_stale_write_after_manual_commit_or_rollback_is_rejected(bench: Bench, end: str, suppressed: bool) -> None:
    store = bench.open()
    handle = store.claim("r", Grant(7))
    with pytest.raises(ReceiverError) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        conn.cursor().execute(end)
        bench.open().claim("r", Grant(8))
        with contextlib.suppress(errors.ReadOnlySqlTransaction if suppressed else ()):
            bench.add(conn, 2)
        conn.cursor().execute("COMMIT")
    assert type(caught.value) is (OutcomeUnknown if end == "commit" else TransactionEnded)
    with store.claim("r", Grant(9)).transaction() as conn:  # Reuses the same connection.
        bench.add(conn, 3)
    assert bench.rows == ([1, 3] if end == "commit" else [3])


@pytest.mark.parametrize("ending", ["COMMIT", "ROLLBACK"])
def test_suppressed_error_after_manual_commit_reports_outcome(bench: Bench, ending: str) -> None:
    handle = bench.open().claim("r", Grant(7))
    with pytest.raises((TransactionEnded, StoreFailed)) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        conn.cursor().execute(ending)
        with contextlib.suppress(errors.DivisionByZero):
            divide_by_zero(conn)
    assert isinstance(caught.value, TransactionEnded) is (ending == "COMMIT")
    assert bench.rows == ([1] if ending == "COMMIT" else [])


@pytest.mark.parametrize("fail", [raise_user_error, divide_by_zero], ids=["user error", "SQL error"])
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK", "SELECT 1"])
def test_error_after_manual_commit_notes_partial_commit(bench: Bench, end: str, fail: Change) -> None:
    handle = bench.open().claim("r", Grant(7))
    replaced = end == "COMMIT" and fail is divide_by_zero  # a retry list could match the driver's error
    expected = TransactionEnded if replaced else (LookupError, errors.DivisionByZero)
    with pytest.raises(expected) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        conn.cursor().execute(end)
        fail(conn)
    notes = str(caught.value) if replaced else "".join(getattr(caught.value, "__notes__", []))
    assert ("statements are committed" in notes) is (end == "COMMIT")
    assert bool(notes) is (end == "COMMIT")
    assert bench.rows == ([1] if end == "COMMIT" else [])


def test_closing_connection_in_block_applies_nothing(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    with pytest.raises(StoreFailed, match="nothing was changed"), handle.transaction() as conn:
        bench.add(conn, 1)
        conn.close()
    assert (bench.rows, bench.op()) == ([], 1)


# Older and newer holders


@pytest.mark.parametrize("level", LEVELS)
def test_newer_claim_waits_for_older_transaction(bench: Bench, level: Any) -> None:
    older, newer = bench.open().claim("r", Grant(7)), bench.open()
    claimed = threading.Event()

    def claim() -> None:
        newer.claim("r", Grant(8))
        claimed.set()

    with older.transaction(isolation_level=level) as conn:
        conn.execute(bench.qualify("SELECT count(*) FROM {}.rows"))
        thread = threading.Thread(target=claim)
        thread.start()
        bench.wait_for_blocked_session()
        assert not claimed.is_set()
        bench.add(conn, 1)
        assert bench.rows == []
    thread.join()
    assert (bench.rows, claimed.is_set()) == ([1], True)
    with pytest.raises(StaleToken), older.transaction(isolation_level=level):
        pytest.fail("the block of an older holder must not begin")


@pytest.mark.parametrize("level", LEVELS)
def test_older_transaction_is_rejected_after_waiting_for_newer_claim(bench: Bench, level: Any) -> None:
    """The transaction starts before the claim commits, so its snapshot may still contain the old mark."""
    older = bench.open().claim("r", Grant(7))
    refused: list[Exception] = []

    def change() -> None:
        try:
            with older.transaction(isolation_level=level) as conn:
                bench.add(conn, 1)
        except Exception as error:
            refused.append(error)

    with bench.server.connect() as conn:
        conn.execute(bench.qualify("UPDATE {}.marks SET token = 8, holder = 'guid-8', op = 1 WHERE resource = 'r'"))
        thread = threading.Thread(target=change)
        thread.start()
        bench.wait_for_blocked_session()
        conn.commit()
        thread.join()
    assert [type(error) for error in refused] == [StaleToken]
    assert bench.rows == []


@pytest.mark.parametrize("level", LEVELS)
def test_transaction_sees_commits_of_previous_holder(bench: Bench, level: Any) -> None:
    with bench.open().claim("r", Grant(7)).transaction() as conn:
        bench.add(conn, 1)
    with bench.open().claim("r", Grant(8)).transaction(isolation_level=level) as conn:
        assert conn.execute(bench.qualify("SELECT n FROM {}.rows")).fetchall() == [(1,)]


def test_transaction_fails_if_mark_was_deleted(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    bench.sql("DELETE FROM {}.marks")
    with pytest.raises(MarkCorrupt), handle.transaction():
        pytest.fail("the block must not run")
    assert bench.sql("SELECT * FROM {}.marks") == []


def test_out_of_order_transaction_is_rejected(bench: Bench) -> None:
    first, later = (Stamp(Token(7), LOCK, "guid", op=op) for op in (1, 5))
    handle = bench.open().claim("r", first)
    bench.open().claim("r", later)
    with pytest.raises(OutOfOrder), handle.transaction():
        pytest.fail("the block must not run")


def test_reader_cannot_open_transaction(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7, Mode.READ))
    with pytest.raises(ReadOnlyStamp), handle.transaction():
        pytest.fail("the block must not run")


@pytest.mark.parametrize("continues", [True, False])
def test_holder_superseded_during_block_gets_stale_token(bench: Bench, continues: bool) -> None:
    handle = bench.open().claim("r", Grant(7))
    with contextlib.ExitStack() as newer, pytest.raises(StaleToken) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        bench.terminate_backend(conn)
        bench.add(newer.enter_context(bench.open().claim("r", Grant(8)).transaction()), 2)
        if continues:
            conn.execute("SELECT 1")  # The newer holder still holds the mark's row lock.
    assert isinstance(caught.value.__cause__, psycopg.Error)
    assert bench.rows == [2]


@pytest.mark.parametrize("continues", [True, False])
def test_lock_lost_during_block_raises_lock_lost(bench: Bench, continues: bool) -> None:
    """The loss is reported even though no newer holder has claimed the resource yet."""
    grant = Grant(7)
    handle = bench.open().claim("r", grant)
    with pytest.raises(LockLost) as caught, handle.transaction() as conn:
        bench.add(conn, 1)
        bench.terminate_backend(conn)
        grant.lost = LockLost("reports", "the session ended")
        if continues:
            conn.execute("SELECT 1")
    assert isinstance(caught.value.__cause__, psycopg.Error)
    assert bench.rows == []


def test_terminated_session_raises_psycopg_error_if_lock_is_held(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    with pytest.raises(psycopg.OperationalError), handle.transaction() as conn:
        bench.terminate_backend(conn)
        conn.execute("SELECT 1")
    with handle.transaction() as conn:
        bench.add(conn, 1)
    assert bench.rows == [1]


STALLING_WORKER = """
import sys
from tests.receivers.postgres.tools.bench import Grant
from zkfence_receivers import PostgresReceiver
dsn, schema, how = sys.argv[1:]
store = PostgresReceiver(dsn, schema=schema, idle_timeout=1.5, lock_timeout=5.0)
with store.claim("r", Grant(7)).transaction() as conn:
    def stall():
        print("in the block", flush=True)
        sys.stdin.readline()
    match how:
        case "before any SQL of its own":
            stall()
        case "after some":
            conn.execute(f"INSERT INTO {schema}.rows VALUES (1)")
            stall()
        case "after a pipeline":
            with conn.pipeline():
                conn.execute(f"INSERT INTO {schema}.rows VALUES (1)")
            stall()
        case "in a COPY":
            with conn.cursor().copy(f"COPY {schema}.rows FROM STDIN") as copy:
                copy.write_row((1,))
                stall()
        case "in a large result":
            for row in conn.cursor().stream("SELECT repeat('x', 10000) FROM generate_series(1, 10000)"):
                stall()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "lock_timeout", "level"),
    [
        # Only the server's idle timeout can unblock the next holder in this case.
        ("before any SQL of its own", 300.0, "READ COMMITTED"),
        ("after some", 300.0, "SERIALIZABLE"),
        ("after a pipeline", 2.0, "READ COMMITTED"),
        ("in a COPY", 2.0, "READ COMMITTED"),
        ("in a large result", 2.0, "READ COMMITTED"),
    ],
)
def test_frozen_worker_does_not_block_next_holder(bench: Bench, how: str, lock_timeout: float, level: Any) -> None:
    root = Path(__file__).parents[3]
    with (
        subprocess.Popen(
            [sys.executable, "-c", STALLING_WORKER, bench.server.dsn, bench.schema, how],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={"PYTHONPATH": f"{root}:{root / 'receivers'}"},
        ) as worker,
        contextlib.ExitStack() as cleanup,
    ):
        cleanup.callback(worker.kill)  # Otherwise a failure would hang waiting for the frozen process.
        assert worker.stdout is not None
        assert worker.stdout.readline() == "in the block\n", worker.communicate()
        freeze(worker.pid)
        dsn_with_timeout = f"{bench.server.dsn} options='-c statement_timeout=1000'"  # Like a per-role setting.
        newer = bench.open(dsn_with_timeout, lock_timeout=lock_timeout, idle_timeout=min(10.0, lock_timeout - 0.1))
        with newer.claim("r", Grant(8)).transaction(isolation_level=level) as conn:
            assert conn.execute("SHOW statement_timeout").fetchone() == ("1s",)
            bench.add(conn, 2)
        worker.send_signal(signal.SIGCONT)
        _, error_output = worker.communicate("\n")
    assert worker.returncode == 1
    assert "StaleToken: 'r': token 0.7 is older than 0.8" in error_output
    assert bench.rows == [2]


def test_claim_does_not_terminate_active_or_unrelated_sessions(bench: Bench) -> None:
    store = bench.open(lock_timeout=100, idle_timeout=90)
    handle, other = store.claim("r", Grant(7)), store.claim("other", Grant(7))
    work = "DO 'BEGIN WHILE NOT EXISTS (SELECT FROM {}.rows) LOOP PERFORM pg_sleep(0.01); END LOOP; END'"
    with handle.transaction() as conn, other.transaction() as other_conn:
        pid = conn.info.backend_pid
        busy_thread = threading.Thread(target=lambda: conn.execute(bench.qualify(work)))
        busy_thread.start()
        try:
            is_active = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND state = 'active'"
            eventually(lambda: bench.sql(is_active, pid), "the session is active")
            with pytest.raises(StoreBusy):
                bench.open(lock_timeout=0.4, idle_timeout=0.2).claim("r", Grant(8))
        finally:
            bench.add(bench.connection, 0)  # Ends the polling loop.
            busy_thread.join()
        bench.add(conn, 1)
        bench.add(other_conn, 2)
    assert bench.rows == [0, 1, 2]


def test_lock_timeout_limits_total_wait_of_queued_claim(bench: Bench) -> None:
    """PostgreSQL restarts its lock_timeout when the preceding waiter times out."""
    bench.open().claim("r", Grant(7))

    def wait(token: int, lock_timeout: float) -> float:
        store = bench.open(lock_timeout=lock_timeout, idle_timeout=0.1)
        store.mark("r")  # Connect before starting the stopwatch.
        with Stopwatch() as watch, pytest.raises(StoreBusy, match="lock_timeout"):
            store.claim("r", Grant(token))
        return watch.seconds

    with bench.server.connect() as conn, ThreadPoolExecutor(2) as executor:
        conn.execute(bench.qualify("SELECT 1 FROM {}.marks FOR UPDATE"))
        executor.submit(wait, 8, 1.9)
        bench.wait_for_blocked_session()
        assert executor.submit(wait, 9, 2.0).result() < 3.4  # A restarted timeout would take 3.9 s.


def test_statement_timeout_raises_store_busy(bench: Bench) -> None:
    store = bench.open(f"{bench.server.dsn} options='-c statement_timeout=1000'")
    handle = store.claim("r", Grant(7))
    handle.write(b"data")
    with bench.server.connect() as conn:
        conn.execute(bench.qualify("SELECT 1 FROM {}.data FOR UPDATE"))
        with pytest.raises(StoreBusy, match="statement_timeout is too short"):
            handle.write(b"more")
    handle.write(b"more")


@pytest.mark.slow
def test_delete_may_run_longer_than_lock_timeout(bench: Bench) -> None:
    store = bench.open(lock_timeout=1.0, idle_timeout=0.5)
    with long_timeouts(store):
        handle = store.claim("r", Grant(7))
        handle.write(b"data")
    bench.sql(
        "CREATE FUNCTION {}.slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.5); RETURN old; END'"
    )
    bench.sql("CREATE TRIGGER slow BEFORE DELETE ON {}.data FOR EACH ROW EXECUTE FUNCTION {}.slow()")
    with long_timeouts(store, lock_timeout=1.0):
        assert handle.delete()


def test_locked_mark_row_raises_store_busy(bench: Bench) -> None:
    store = bench.open(lock_timeout=0.6, idle_timeout=0.5)
    with long_timeouts(store):
        handle = store.claim("r", Grant(7))
        handle.write(b"data")
    with bench.server.connect() as conn:
        conn.execute(bench.qualify("SELECT 1 FROM {}.marks FOR UPDATE"))
        for attempt in (lambda: handle.write(b"more"), handle.delete, lambda: store.claim("r", Grant(8))):
            with pytest.raises(StoreBusy):
                attempt()
        with pytest.raises(StoreBusy), handle.transaction():
            pytest.fail("the block must not run")
        assert handle.read() == b"data"
    with long_timeouts(store):
        handle.write(b"more")


# User-supplied connections


@pytest.mark.parametrize("autocommit", [False, True])
def test_user_connection_state_is_restored(bench: Bench, autocommit: bool) -> None:
    with bench.server.connect(autocommit=autocommit, row_factory=dict_row) as conn:
        conn.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        store = bench.open(conn)
        handle = store.claim("r", Grant(7))
        handle.write(b"one")
        handle.write(b"two")
        with handle.transaction() as inside:
            assert inside is conn
            assert conn.execute("SHOW transaction_isolation").fetchone() == {"transaction_isolation": "read committed"}
            bench.add(conn, 1)
        assert handle.read() == b"two"
        assert conn.pgconn.transaction_status == TransactionStatus.IDLE
        assert (conn.autocommit, conn.isolation_level) == (autocommit, psycopg.IsolationLevel.SERIALIZABLE)
        shown = conn.execute(
            "SELECT current_setting('lock_timeout') AS a, current_setting('idle_in_transaction_session_timeout') AS b"
        ).fetchone()
        assert shown == {"a": "0", "b": "0"}
        conn.rollback()
        assert conn.execute("SELECT count(*) AS prepared FROM pg_prepared_statements").fetchone() == {"prepared": 0}


def test_request_inside_transaction_raises_store_busy_without_pool(bench: Bench) -> None:
    with bench.server.connect() as conn:
        store = bench.open(conn)
        handle, other = store.claim("r", Grant(7)), store.claim("other", Grant(7))
        with handle.transaction():
            for attempt in (handle.read, other.read, lambda: other.write(b"data"), lambda: store.mark("r")):
                with pytest.raises(StoreBusy, match="give the receiver a pool"):
                    attempt()
        other.write(b"data")
        assert other.read() == b"data"


def test_receivers_sharing_connection_are_serialized(bench: Bench) -> None:
    with bench.server.connect() as conn, ThreadPoolExecutor(1) as executor:
        handle = bench.open(conn).claim("r", Grant(7))
        other = bench.open(conn)
        with handle.transaction():
            with pytest.raises(StoreBusy, match="give the receiver a pool"):
                other.mark("r")
            waiting = executor.submit(other.claim, "other", Grant(7))
            bench.add(conn, 1)
        waiting.result().write(b"data")
    assert bench.rows == [1]


def test_interrupt_during_cleanup_releases_connection(bench: Bench) -> None:
    def trace(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code is BorrowedConnection.finish.__code__:
            sys.settrace(None)
            raise KeyboardInterrupt

    with bench.server.connect() as conn:
        handle = bench.open(conn).claim("r", Grant(7))
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            with pytest.raises(KeyboardInterrupt):
                handle.read()
        finally:
            sys.settrace(before)
        handle.write(b"next")
        assert handle.read() == b"next"


def test_connection_with_open_transaction_is_rejected(bench: Bench) -> None:
    with bench.server.connect() as conn:
        store = bench.open(conn)
        bench.add(conn, 1)
        with pytest.raises(StoreFailed, match="open transaction"):
            store.claim("r", Grant(7))
        conn.commit()
        store.claim("r", Grant(7))
    with pytest.raises(StoreFailed, match="is closed"):
        store.claim("r", Grant(8))
    assert bench.rows == [1]


def test_nested_request_raises_without_aborting_block(bench: Bench) -> None:
    store = bench.open()
    grant = Grant(7)
    handle = store.claim("r", grant)
    with handle.transaction() as conn:
        for attempt in (lambda: handle.write(b"data"), handle.delete, lambda: store.claim("r", grant)):
            with pytest.raises(TurnHeld):
                attempt()
        assert handle.read() is None
        bench.add(conn, 1)
    assert bench.rows == [1]


def test_transactions_emit_events(bench: Bench) -> None:
    store = bench.open()
    old, new = store.claim("r", Grant(7)), store.claim("r", Grant(8))
    with capture_events() as heard:
        with new.transaction():
            pass
        with pytest.raises(StaleToken), old.transaction():
            pass
    assert errors_in(heard) == [None, StaleToken]


def test_no_block_runs_if_psycopg_would_ignore_its_isolation_level(bench: Bench) -> None:
    with psycopg.connect(bench.server.dsn) as connection:
        handle = bench.open(connection).claim("r", Grant(7))
        del connection._begin_statement  # as if psycopg had renamed it
        with (
            pytest.raises(ReceiverError, match="version of psycopg"),
            handle.transaction(isolation_level="SERIALIZABLE"),
        ):
            pytest.fail("the block must not run")
