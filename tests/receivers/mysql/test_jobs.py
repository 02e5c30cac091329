"""``MySQLReceiver.transaction()`` commits the claims on one or more resources together with the user's SQL."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib
import hashlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pymysql
import pytest
import sqlalchemy

from tests.tools.lossy_proxy import Proxy
from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import (
    AlreadyApplied,
    MarkCorrupt,
    Outbox,
    OutcomeUnknown,
    Refused,
    StaleToken,
    StoreBusy,
    StoreFailed,
    TransactionEnded,
    UnsafeStore,
)
from zkfence_receivers._sql._lost_responses import BlockRequest
from zkfence_receivers.conformance import Grant, stamp
from zkfence_receivers.conformance._vectors import VECTORS
from zkfence_receivers.words import Action, Verdict, admit, refusal

from .tools.bench import add, mysqlclient

LEVELS = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


@pytest.fixture
def thread():
    with ThreadPoolExecutor() as executor:
        yield executor.submit


def grants(token, names="ab"):
    return {name: Grant(token) for name in names}


def tokens(store, names="ab"):
    return [mark and mark.token for mark in map(store.mark, names)]


def run(store, *arguments, statement="SELECT n FROM numbers", **options):
    with store.transaction(*arguments, **options) as connection:
        return select(connection, statement)


def select(connection, statement):
    cursor = connection.cursor()
    cursor.execute(statement)
    return [value for (value,) in cursor.fetchall()]


def engine_of(bench, port=None, **options):
    return sqlalchemy.create_engine(bench.url(port).replace("mysql:", "mysql+pymysql:"), **options)


def test_marks_rows_and_outbox_entries_commit_atomically(bench):
    store = bench.open()
    with pytest.raises(LookupError), store.transaction(grants(7)) as connection:
        add(connection, 1)
        raise LookupError
    assert bench.sql("SELECT * FROM zkfence_resources") == ()
    with store.transaction(grants(6)) as connection:
        add(connection, 2)
        Outbox(store).add(connection, "b", b"entry")
        assert tokens(store) == [None, None]
    assert (bench.numbers, tokens(store)) == ([2], [6, 6])
    assert bench.sql("SELECT resource FROM zkfence_outbox") == ((b"b",),)


def test_transaction_matches_admission_vectors(bench):
    store = bench.open()
    # The upsert applies only to marks where written == token, so add a variant of each vector with such a mark.
    written = [replace(each, mark=replace(each.mark, written=each.mark.token)) for each in VECTORS if each.mark]
    for number, vector in enumerate([*VECTORS, *written]):
        name, stamp = str(number), vector.stamp
        if vector.mark or vector.data_present:
            row = name, vector.mark and vector.mark.to_json(), "data" if vector.data_present else None
            bench.sql("INSERT INTO zkfence_resources (resource, mark, data) VALUES (%s, %s, %s)", *row)
        request = BlockRequest(name, Action.CHANGE, stamp, vector.payload)
        expected = admit(vector.mark, stamp, Action.CHANGE, request.digest, data_present=vector.data_present)
        duplicate = expected.verdict is Verdict.DUPLICATE
        error = AlreadyApplied if duplicate else type(refusal(expected.verdict, name, stamp, vector.mark))
        caught = None
        try:
            with store._transactions.run([request], "REPEATABLE READ"):
                pass
        except (Refused, AlreadyApplied) as raised:
            caught = raised
        assert (type(caught), store.mark(name)) == (error, expected.mark), vector.name


@pytest.mark.parametrize("mode", ["", "TRADITIONAL"])
def test_job_does_not_overwrite_corrupt_or_newer_format_mark(bench, mode):
    store = bench.open(lambda: bench.connect(sql_mode=mode))
    run(store, "a", Grant(7))
    [(mark,)] = bench.sql("SELECT mark FROM zkfence_resources")
    damage = [(b'"7"', b'"%s"' % each) for each in (b"7x", b"07", b"0", b"-7", b"", b"%d" % (2**64 + 7))]
    damage += [(b'"v":1', b'"v":2'), (b'"written":"7"', b'"written":"9"'), (b"}", b""), (b'"op":1,', b""), (mark, b"")]
    for old, new in damage:
        bench.sql("UPDATE zkfence_resources SET mark = %s", mark.replace(old, new))
        with pytest.raises(MarkCorrupt):
            run(store, "a", Grant(8))


def test_handle_transaction_does_not_recreate_deleted_mark(bench):
    handle = bench.open().claim("a", Grant(7))
    bench.sql("DELETE FROM zkfence_resources")
    with pytest.raises(MarkCorrupt, match="forgotten"), handle.transaction():
        pass
    assert bench.sql("SELECT * FROM zkfence_resources") == ()


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.parametrize("error", [StaleToken, MarkCorrupt, UnsafeStore])
def test_marks_of_rejected_job_do_not_leak_into_next_commit(bench, error, joined):
    store, engine = bench.open(), engine_of(bench)
    run(store, "b", Grant(6 if error is UnsafeStore else 8))
    if error is MarkCorrupt:
        bench.sql("UPDATE zkfence_resources SET mark = 'damaged'")
    before = bench.sql("SELECT * FROM zkfence_resources")
    with engine.connect() as sa_connection:
        session = sa_connection if joined else None
        with bench.setting("innodb_flush_log_at_trx_commit", 2 if error is UnsafeStore else 1), pytest.raises(error):
            run(store, grants(7), session=session)
        with store.transaction("c", Grant(7), session):
            pass
        assert bench.sql("SELECT * FROM zkfence_resources WHERE resource < 'c'") == before
        run(bench.open_with_short_lock_timeout(), "a", Grant(9))
    engine.dispose()


def test_marks_are_locked_in_name_order(bench, thread):
    store = bench.open()
    with store.transaction("a", Grant(7)):
        waiting = thread(run, store, grants(8, "ba"))
        eventually(bench.waiting, "the job waits for the first mark")
        run(store, "b", Grant(7))
    waiting.result()
    assert tokens(store) == [8, 8]


def test_deadlock_on_begin_is_retried_and_releases_locks(bench, thread):
    store = bench.open(idle_timeout=60, lock_timeout=70)
    run(store, grants(6))
    lock = "SELECT 1 FROM zkfence_resources WHERE resource = '{}' FOR UPDATE"
    with contextlib.closing(bench.connect()) as other:
        add(other, *range(20))  # Make this transaction larger, because the server aborts the smaller one.
        select(other, lock.format("b"))
        waiting = thread(run, store, grants(7))
        eventually(bench.waiting, "the job waits for the second mark")
        select(other, lock.format("a"))
        named_lock = f"SHA2('zkfence `{bench.database}` a', 256)"  # Every worker derives this same lock name.
        assert select(other, f"SELECT GET_LOCK({named_lock}, 30) AND RELEASE_LOCK({named_lock})") == [1]
    waiting.result()
    assert tokens(store) == [7, 7]
    run(bench.open_with_short_lock_timeout(), grants(8))


@pytest.mark.parametrize("level", LEVELS)
def test_jobs_on_adjacent_new_resources_do_not_block(bench, level):
    store = bench.open(lock_timeout=61, idle_timeout=60)
    with store.transaction(grants(7, "bd"), isolation_level=level):
        run(bench.open_with_short_lock_timeout(), grants(7, "ace"), isolation_level=level)


@pytest.mark.parametrize("level", LEVELS)
def test_job_sees_commits_made_while_waiting_for_mark(bench, thread, level):
    store = bench.open()
    with store.transaction("b", Grant(7)) as connection:
        waiting = thread(run, store, grants(8), isolation_level=level)
        eventually(bench.waiting, "the job waits for the second mark")
        add(connection, 1)
    assert waiting.result() == [1]


def test_isolation_level_is_set_per_block(bench):
    store = bench.open()
    for number, level in enumerate(["READ COMMITTED", "REPEATABLE READ"]):
        with store.transaction("a", Grant(7 + number), isolation_level=level) as connection:
            before = select(connection, "SELECT n FROM numbers")
            add(bench.connection, number)
            assert (select(connection, "SELECT n FROM numbers") == before) is (level == "REPEATABLE READ")


def test_newer_job_is_blocked_after_commit_and_chain(bench):
    successor = bench.open_with_short_lock_timeout()
    store = bench.open(idle_timeout=60, lock_timeout=70)
    with pytest.raises(TransactionEnded), store.transaction(grants(7)) as connection:
        select(connection, "/**/ COMMIT AND CHAIN")
        with pytest.raises(StoreBusy, match="'b'"):
            run(successor, "b", Grant(8))
    assert tokens(store) == [7, 7]
    run(successor, grants(8))


@pytest.mark.parametrize("applied", [True, False])
def test_lost_commit_is_resolved(bench, applied):
    with Proxy(bench.server.port) as proxy:
        store = bench.open(bench.url(proxy.port), max_connections=1)
        outcome = contextlib.nullcontext() if applied else pytest.raises(StoreFailed, match="nothing was changed")
        with outcome, store.transaction(grants(7)) as connection:
            add(connection, 1)
            if applied:  # The outcome can be resolved as long as one of the marks has not been overwritten.
                proxy.lose_reply("COMMIT", then=lambda: run(bench.open(), "a", Grant(8)))
            else:
                proxy.lose_request("COMMIT")
        assert proxy.lost
        assert (bench.numbers, tokens(store)) == (([1], [8, 7]) if applied else ([], [None, None]))


def test_lost_begin_response_is_retried(bench):
    with Proxy(bench.server.port) as proxy:
        store = bench.open(bench.url(proxy.port))
        run(store, grants(6))
        proxy.lose_reply("SAVEPOINT")
        run(store, grants(7))
        assert (proxy.lost, tokens(store)) == (1, [7, 7])


def test_partial_commit_then_disconnect_raises_transaction_ended(bench):
    with Proxy(bench.server.port) as proxy:
        store = bench.open(bench.url(proxy.port))
        with pytest.raises(TransactionEnded), store.transaction("a", Grant(7)) as connection:
            add(connection, 1)
            select(connection, "/**/ COMMIT AND CHAIN")
            add(connection, 2)
            proxy.lose_request("SAVEPOINT")
    assert bench.numbers == [1]


def test_lost_commit_on_different_server_raises_outcome_unknown(bench):
    store = bench.open()
    store._check_settings()
    store._requests._settings.server = "another-server"
    with Proxy(bench.server.port) as proxy:
        engine = engine_of(bench, proxy.port)
        unknown = pytest.raises(OutcomeUnknown, match="different servers")
        with engine.connect() as sa_connection, unknown, store.transaction("a", Grant(7), sa_connection):
            proxy.lose_request("COMMIT")
        engine.dispose()


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.parametrize("end", ["commit", "error", "rejection", "hidden commit", "delegate"])
def test_fenced_session_variable_is_set_only_inside_transaction(bench, end, joined):
    opened = []
    store, engine = bench.open(lambda: opened.append(bench.connect()) or opened[-1]), engine_of(bench)
    run(store, "ä", Grant({"rejection": 8, "delegate": 7}.get(end, 6)))
    # A delegate's transaction does not change the op stored in the mark.
    grant = stamp(7, op=None) if end == "delegate" else Grant(7)
    with engine.connect() as sa_connection:
        with (
            contextlib.suppress(LookupError, StaleToken, TransactionEnded),
            store.transaction({"a": Grant(7), "ä": grant}, session=sa_connection if joined else None) as block,
        ):
            raw = sa_connection.connection.driver_connection if joined else block
            marks = select(raw, "SELECT mark FROM zkfence_resources ORDER BY resource")
            first, second = (hashlib.sha256(mark).hexdigest() for mark in marks)
            assert select(raw, "SELECT @zkfence_fenced") == [f",61:{first},C3A4:{second}"]
            if end == "error":
                raise LookupError
            if end == "hidden commit":
                select(raw, "COMMIT")
        for each in (sa_connection.connection.driver_connection, *opened):
            assert not each.open or select(each, "SELECT @zkfence_fenced") == [None]
    engine.dispose()


class CountingConnection(pymysql.Connection):
    sent = 0

    def _execute_command(self, command, sql):
        CountingConnection.sent += 1
        return super()._execute_command(command, sql)


def test_round_trip_counts_with_multi_statements_disabled(bench):
    server = bench.server
    options = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    store = bench.open(lambda: CountingConnection(**options, database=bench.database), idle_timeout=60, lock_timeout=70)

    def count(function, *arguments):
        before = CountingConnection.sent
        function(*arguments)
        return CountingConnection.sent - before

    handle = store.claim("a", Grant(6))
    run(store, "b", Grant(6))
    claim, block, pair = (3, 4, 4) if bench.is_mariadb else (5, 8, 10)
    assert (count(handle.write, b""), count(store.claim, "c", Grant(7))) == (1, claim)
    assert count(run, handle) == count(run, store, "b", Grant(7)) == count(run, store, "new", Grant(7)) == block
    assert count(run, store, grants(8)) == pair
    with pytest.raises(pymysql.ProgrammingError):
        run(store, "a", Grant(9), statement="SELECT 1; SELECT 2")


@pytest.mark.parametrize("driver", [pymysql.connect, *slow(mysqlclient)])
@pytest.mark.parametrize("mode", ["", "ANSI,NO_BACKSLASH_ESCAPES", "ORACLE"])
def test_jobs_work_in_any_sql_mode(bench, driver, mode):
    if mode == "ORACLE" and not bench.is_mariadb:
        mode = "TRADITIONAL"
    server = bench.server
    options = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    store = bench.open(lambda: driver(**options, database=bench.database, init_command=f"SET sql_mode = '{mode}'"))
    names = ["a'; \\", "%s {0}"]
    run(store, grants(7, names))
    with pytest.raises(StaleToken):
        run(store, grants(6, names))
    store.claim(names[0], Grant(8))
    assert tokens(store, names) == [8, 7]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_writes_after_driver_reconnect_are_not_committed(bench):
    with pytest.raises(TransactionEnded), bench.open().transaction("a", Grant(7)) as connection:
        connection.close()
        connection.ping(reconnect=True)
        add(connection, 1)
    assert bench.numbers == []


def test_session_needs_no_default_database(bench):
    engine = sqlalchemy.create_engine("mysql+pymysql://", creator=lambda: bench.server.connect(database=None))
    store = bench.open()
    with engine.connect() as sa_connection, store.transaction(grants(7), session=sa_connection):
        pass
    engine.dispose()
    assert tokens(store) == [7, 7]
