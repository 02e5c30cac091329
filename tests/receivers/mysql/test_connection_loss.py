"""Errors raised when a transaction loses its connection and a newer holder overwrites the mark."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import pymysql
import pytest

from tests.tools.tiers import slow
from zkfence_receivers import OutcomeUnknown, StaleToken
from zkfence_receivers.conformance import Grant

from .tools.bench import add, mysqlclient


@pytest.mark.parametrize("driver", [pymysql.Connection, *slow(mysqlclient)])
@pytest.mark.parametrize("end", [None, "commit()", "BEGIN", "COMMIT AND CHAIN"])
def test_disconnect_raises_stale_token_only_if_nothing_could_have_committed(bench, driver, end):
    server = bench.server
    options = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    store = bench.open(lambda: driver(**options, database=bench.database))
    with pytest.raises(OutcomeUnknown if end else StaleToken), store.transaction("r", Grant(7)) as connection:
        add(connection, 1)
        if end == "commit()":
            connection.commit()
        elif end:
            connection.cursor().execute(end)
        connection.cursor().execute("SELECT n FROM numbers")
        bench.sql("KILL %s", connection.thread_id())
        with bench.open().transaction("r", Grant(8)) as successor:
            add(successor, 2)
        connection.cursor().execute("SELECT 1")
    assert bench.numbers == ([1, 2] if end else [2])
