"""Blocks that move between the threads of a pool, as in a FastAPI dependency."""

import asyncio
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from contextvars import Context
from typing import Annotated

import pytest

from zkfence_receivers import ReceiverError, SqliteReceiver, Stamp, StoreBusy
from zkfence_receivers._sqlite._database import Connection
from zkfence_receivers.conformance import Grant

INSERT = "INSERT INTO sales VALUES (?)"


@pytest.fixture
def store(tmp_path):
    with SqliteReceiver(tmp_path / "shop.db", lock_timeout=30) as store:
        with store.transaction("schema", Stamp(1)) as connection:
            connection.execute("CREATE TABLE sales (id)")
        yield store


@pytest.fixture
def sales(store, tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.db")) as direct:
        yield lambda: [number for (number,) in direct.execute("SELECT id FROM sales ORDER BY id")]


@pytest.fixture
def pool():
    with ThreadPoolExecutor(1) as pool:
        yield pool


@pytest.mark.parametrize("error", [None, KeyError("the request failed")], ids=["commit", "rollback"])
def test_block_ends_in_another_thread_and_unlocks_database(store, sales, pool, error):
    grant = Grant(7)
    block = store.transaction("a", grant)
    pool.submit(block.__enter__).result().execute(INSERT, [1])
    assert not block.__exit__(error and type(error), error, None)
    assert sales() == ([] if error else [1])
    store.claim("a", grant)
    pool.submit(store.claim, "a", grant).result()


def test_next_request_in_entering_thread_waits_until_lock_timeout(tmp_path, pool):
    with SqliteReceiver(tmp_path / "shop.db", lock_timeout=0.01) as store:
        with ExitStack() as stack:
            pool.submit(Context().run, stack.enter_context, store.transaction("a", Grant(7))).result()
            with pytest.raises(StoreBusy):
                pool.submit(Context().run, store.claim, "b", Grant(7)).result()
        store.claim("b", Grant(7))


def test_write_that_would_wait_for_its_own_thread_is_rejected(store, pool, tmp_path):
    def nest(run):
        with (
            SqliteReceiver(tmp_path / "other.db") as other,
            store.transaction("a", Stamp(7)),
            other.transaction("b", Stamp(7)),
            pytest.raises(ReceiverError, match="would deadlock"),
        ):
            run(store.claim, "c", Stamp(7))

    async def on_loop():
        nest(Context().run)

    nest(Context().run)
    pool.submit(nest, lambda call, *arguments: call(*arguments)).result()
    pool.submit(asyncio.run, on_loop()).result()


@pytest.mark.parametrize("fails", [False, True], ids=["commit", "rollback"])
def test_thread_cannot_write_between_end_of_transaction_and_close(store, sales, pool, monkeypatch, fails):
    def close(connection):
        monkeypatch.undo()
        errors.append(pool.submit(connection.execute, INSERT, [1]).exception())
        connection.close()

    errors = []
    with suppress(KeyError), ExitStack() as stack:
        pool.submit(stack.enter_context, store.transaction("a", Grant(7))).result()
        monkeypatch.setattr(Connection, "close", close)
        if fails:
            raise KeyError
    assert isinstance(errors[0], sqlite3.Error)
    assert sales() == []


def test_block_on_main_thread_or_event_loop_rejects_other_threads(store, sales, pool):
    async def on_loop():
        with store.transaction("a", Grant(8)) as connection:
            await asyncio.to_thread(connection.execute, INSERT, [1])

    with pytest.raises(sqlite3.ProgrammingError), store.transaction("a", Grant(7)) as connection:
        pool.submit(connection.execute, INSERT, [1]).result()
    with pytest.raises(sqlite3.ProgrammingError):
        pool.submit(asyncio.run, on_loop()).result()
    assert sales() == []


@pytest.mark.usefixtures("without_gc")
def test_signal_during_the_end_of_a_block_is_not_swallowed(store):
    def interrupt(frame, event, function):
        """Raise as soon as Python code runs after the next statement has started, as a signal handler would."""
        if started:
            raise KeyboardInterrupt
        if event == "c_call" and function.__name__ == "execute":
            started.append(function)

    started = []
    with pytest.raises(KeyboardInterrupt), store.transaction("a", Grant(7)):
        sys.setprofile(interrupt)  # Python removes it when it raises


@pytest.mark.slow
def test_fastapi_dependency_serves_concurrent_requests(store, sales):
    from fastapi import Depends, FastAPI, HTTPException
    from fastapi.testclient import TestClient

    app = FastAPI()

    def transaction(number: int):
        with store.transaction(f"sale-{number}", Grant(7)) as connection:
            yield connection

    @app.post("/{number}")
    def sell(number: int, connection: Annotated[sqlite3.Connection, Depends(transaction)]):
        connection.execute(INSERT, [number])
        if number % 2:
            raise HTTPException(402)

    with TestClient(app) as client, ThreadPoolExecutor(40) as callers:
        assert list(callers.map(lambda number: client.post(f"/{number}").status_code, range(200))) == [200, 402] * 100
    assert sales() == list(range(0, 200, 2))


def test_connection_that_closes_while_another_opens_is_not_a_replacement(store, sales):
    """Another thread closes its connection right after the new connection's check has first looked at it."""
    other = store._database.connect(deadline=0)
    other.directory = None  # as within a clock tick of the WAL's creation

    class Closing(Connection):
        @property
        def files(self):
            self.__class__ = Connection
            with closing(self):
                return self.files

    other.__class__ = Closing
    with store.transaction("sales", Stamp(7)) as connection:
        connection.execute(INSERT, [1])
    assert sales() == [1]
    assert other.files == ()
