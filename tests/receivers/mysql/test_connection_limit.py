"""Requests and transaction blocks share and reuse at most ``max_connections`` connections."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import StoreBusy, TransactionEnded
from zkfence_receivers.conformance import Grant

from .tools.bench import add


@pytest.fixture
def opened():
    return []


@pytest.fixture
def connect(bench, opened):
    def connect():
        opened.append(connection := bench.connect())
        return connection

    return connect


@pytest.fixture
def open_store(bench, connect):
    return lambda **options: bench.open(connect, **{"idle_timeout": 60, "lock_timeout": 70, **options})


def test_burst_reuses_at_most_max_connections(bench, open_store, opened):
    store, all_in_use = open_store(max_connections=6), threading.Barrier(6, timeout=60)

    def job(number):
        name = f"order-{number}"
        store.claim(name, Grant(7)).write(b"data")
        with store.transaction(name, Grant(8)) as connection:
            add(connection, number)
            all_in_use.wait()
        return store.size(name)

    with ThreadPoolExecutor(30) as executor:
        assert list(executor.map(job, range(30))) == [4] * 30
    assert (len(opened), bench.numbers) == (6, [*range(30)])


def test_connection_is_reused_for_requests_and_transactions(bench, open_store, opened):
    store = open_store(max_connections=1)
    handle = store.claim("r", Grant(7))
    with handle.transaction():
        pass
    handle.write(b"data")
    assert bench.sql("SELECT data FROM zkfence_resources") == ((b"data",),)
    with pytest.raises(TransactionEnded), handle.transaction() as connection:  # noqa: PT012
        assert len(opened) == 1
        connection.commit()
        with contextlib.suppress(pymysql.OperationalError):
            add(connection, 1)
        connection.commit()
    assert bench.numbers == []


def test_queue_timeout_raises_store_busy_unless_nested(bench, connect, opened):
    store = bench.open_with_short_lock_timeout(connect, max_connections=1)
    with ThreadPoolExecutor() as executor, store.transaction("a", Grant(7)):
        store.claim("b", Grant(7))
        waiting = executor.submit(store.mark, "b")
        eventually(waiting.done, "the request gives up")
    with pytest.raises(StoreBusy, match="max_connections"):
        waiting.result()
    assert [each.open for each in opened] == [True, False]


def test_stalled_resource_does_not_starve_others(bench, open_store):
    store = open_store(max_connections=2)
    with ThreadPoolExecutor(8) as executor, bench.open(idle_timeout=60, lock_timeout=70).transaction("a", Grant(7)):
        claims = [executor.submit(store.claim, "a", Grant(8)) for _ in range(4)]
        eventually(bench.waiting, "a claim waits for the mark")
        executor.submit(store.claim, "b", Grant(7)).result(30)
        assert not any(claim.done() for claim in claims)


@pytest.mark.parametrize("limit", [0, "10", True])
def test_invalid_limit_is_rejected(open_store, limit):
    with pytest.raises(ValueError, match="max_connections"):
        open_store(max_connections=limit)
