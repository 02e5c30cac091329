"""A block's connection stops working when the block ends, and leaves no role behind."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import Outbox, ReceiverError, RetryableError, StoreFailed
from zkfence_receivers.conformance import Grant

from .tools.bench import add, mysqlclient


@pytest.fixture(params=[pymysql.Connection, *slow(mysqlclient)])
def connect(request, bench):
    server = bench.server
    options = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    return lambda **more: request.param(**options, database=bench.database, **more)


@pytest.mark.parametrize("fails", [False, True])
def test_ended_block_cannot_affect_next_block(bench, connect, fails):
    store = bench.open(connect)
    with contextlib.suppress(StoreFailed), store.transaction("r", Grant(7)) as old:
        cursor, query, number = old.cursor(), old.query, old.thread_id()
        cursor.execute("SELECT 5")
        if fails:
            raise StoreFailed("r", "unlike other errors, this keeps the connection open")
    insert = "INSERT INTO numbers VALUES (1)"
    with store.transaction("r", Grant(8)) as new:
        assert new.thread_id() == number
        assert cursor.fetchone() == (5,)
        add(new, 2)
        for late in (lambda: add(old, 1), lambda: cursor.execute(insert), lambda: query(insert)):
            with pytest.raises(ReceiverError, match="has ended") as raised:
                late()
            assert not isinstance(raised.value, RetryableError | new.Error)
        old.commit()
        assert bench.numbers == []
        old.rollback()
        cursor.close()
        old.close()
        assert (bool(old.open), bool(new.open)) == (False, True)
    assert bench.numbers == [2]


def test_block_connection_works_like_the_drivers(bench, connect):
    with bench.open(connect).transaction("r", Grant(7)) as connection, connect() as plain:
        assert isinstance(connection, type(plain))
        with connection.cursor() as cursor:
            cursor.executemany("INSERT INTO numbers VALUES (%s)", [(1,), (2,)])
            Outbox(bench.open()).add(cursor.connection, "r", b"body")
    assert bench.numbers == [1, 2]
    assert bench.sql("SELECT body FROM zkfence_outbox") == ((b"body",),)


def test_block_waits_for_statement_of_another_thread(bench):
    store = bench.open()
    bench.sql("DO GET_LOCK(%s, 0)", bench.database)
    waiting = "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock' AND db = DATABASE()"
    with ThreadPoolExecutor() as threads:
        with store.transaction("r", Grant(7)) as connection:
            insert = "INSERT INTO numbers VALUES (GET_LOCK(%s, 60))"
            late = threads.submit(connection.cursor().execute, insert, [bench.database])
            eventually(lambda: bench.sql(waiting), "the statement is in flight")

            def release():
                eventually(lambda: not connection.open, "the block is ending")
                bench.sql("DO RELEASE_LOCK(%s)", bench.database)

            threads.submit(release)
        assert late.result() == 1
    assert bench.numbers == [1]


@pytest.mark.parametrize("initial", [False, True])
@pytest.mark.parametrize("fails", [False, True])
def test_role_lasts_until_block_ends(bench, connect, fails, initial):
    first, second = f"`{bench.database} 100%`", f"{bench.database}_b"
    for role in (first, second):
        bench.sql(f"CREATE ROLE {role}")
        bench.sql(f"GRANT {role} TO CURRENT_USER")
    store = bench.open(lambda: connect(init_command=f"SET ROLE {first if initial else 'NONE'}"))
    found = []
    for token in (7, 8):
        with contextlib.suppress(StoreFailed), store.transaction("r", Grant(token)) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT CURRENT_ROLE(), CONNECTION_ID()")
            found.append(cursor.fetchone())
            cursor.execute(f"SET ROLE {second}")
            if fails:
                raise StoreFailed("r", "unlike other errors, this keeps the connection open")
    bench.sql(f"DROP ROLE {first}, {second}")
    assert found[0] == found[1]


def test_attributes_reach_next_block(bench, connect):
    store = bench.open(connect)
    with store.transaction("r", Grant(7)) as first:
        custom = type("Custom", (first.cursorclass,), {})
        first.initialised, first.cursorclass = True, custom
    with store.transaction("r", Grant(8)) as second:
        assert (second.initialised, type(second.cursor())) == (True, custom)
        if not isinstance(second, pymysql.Connection):
            return  # mysqlclient cannot delete attributes
        del second.initialised
    with store.transaction("r", Grant(9)) as third:
        assert not hasattr(third, "initialised")
