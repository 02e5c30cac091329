"""Errors raised when a transaction loses its connection, or its outcome cannot be read from the mark."""

# ruff: noqa: PT012  # the exception is raised when the block exits

from unittest.mock import Mock

import pymysql
import pytest

from tests.tools.tiers import slow
from zkfence import LockLost
from zkfence_receivers import OutcomeUnknown, StaleToken, Stamp, StoreFailed, TransactionEnded
from zkfence_receivers.conformance import Grant

from .tools.bench import add, mysqlclient


@pytest.mark.parametrize("driver", [pymysql.Connection, *slow(mysqlclient)])
@pytest.mark.parametrize("end", [None, "/**/ BEGIN", "/**/ COMMIT AND CHAIN"])
def test_disconnect_raises_stale_token_only_if_nothing_could_have_committed(bench, driver, end):
    server = bench.server
    options = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    store = bench.open(lambda: driver(**options, database=bench.database))
    with pytest.raises(OutcomeUnknown if end else StaleToken), store.transaction("r", Grant(7)) as connection:
        add(connection, 1)
        if end:
            connection.cursor().execute(end)
        connection.cursor().execute("SELECT n FROM numbers")
        bench.sql("KILL %s", connection.thread_id())
        with bench.open().transaction("r", Grant(8)) as successor:
            add(successor, 2)
        connection.cursor().execute("SELECT 1")
    assert bench.numbers == ([1, 2] if end else [2])


@pytest.mark.parametrize("end", ["killed", "closed"])
def test_own_commit_is_reported_instead_of_retryable_error(bench, end):
    with pytest.raises(TransactionEnded) as raised, bench.open().transaction("r", Grant(7)) as connection:
        add(connection, 1)
        connection.cursor().execute("/**/ COMMIT")
        if end == "closed":
            connection.close()
        else:
            bench.sql("KILL %s", connection.thread_id())
        raise LockLost("r", "the session expired")
    assert raised.value.committed
    assert bench.numbers == [1]


@pytest.mark.parametrize("has_successor", [False, True])
def test_error_stays_retryable_without_proof_of_a_commit(bench, has_successor):
    bench.sql("CREATE PROCEDURE nothing() DO 0")
    with pytest.raises(LockLost), bench.open().transaction("r", Grant(7)) as connection:
        add(connection, 1)
        connection.cursor().execute("CALL nothing()")
        bench.sql("KILL %s", connection.thread_id())
        if has_successor:
            bench.open().claim("r", Grant(8)).write(b"newer")
        raise LockLost("r", "the session expired")
    assert bench.numbers == []


@pytest.mark.parametrize(
    ("sql", "commits"),
    [
        ("SELECT 'Mozilla/5.0 (X11; Linux)'", False),
        ("/* job */ -- step\n SELECT 1", False),
        ("SET @batch = 1", False),
        ("CREATE TEMPORARY TABLE scratch (n integer)", False),
        ("/* job */ commit", True),
        ("DO 1; COMMIT", True),
        ("CREATE TABLE copied /* empty */ SELECT 1", True),
        ("CALL save()", True),
        ("COMMIT | SET @batch = 1", True),
        ("SET autocommit = 0 | SET autocommit = 1", True),
    ],
)
def test_only_statements_that_can_commit_delay_the_error_with_a_lookup(bench, sql, commits):
    bench.sql("CREATE PROCEDURE save() COMMIT")
    connect = Mock(wraps=lambda: bench.connect(client_flag=pymysql.constants.CLIENT.MULTI_STATEMENTS))
    block = bench.open(lambda: connect()).transaction("r", Grant(7))
    with pytest.raises(TransactionEnded if commits else LockLost), block as connection:
        with connection.cursor() as cursor:
            for query in sql.split(" | "):
                cursor.execute(query)
        connection.close()
        connect.reset_mock()
        raise LockLost("r", "the session expired")
    assert connect.called == commits


def test_delegate_is_told_not_to_commit(bench):
    with pytest.raises(OutcomeUnknown, match="do not commit"), bench.open().transaction("r", Stamp(7)) as connection:
        connection.cursor().execute("/**/ COMMIT")


def test_with_connection_is_named_as_a_cause(bench):
    block = bench.open().transaction("r", Grant(7))
    with pytest.raises(StoreFailed, match="`with connection:`"), block as connection, connection:
        add(connection, 1)
    assert bench.numbers == []
