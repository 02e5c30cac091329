"""``Outbox.add`` in async transactions, with each supported connection type."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import asyncio
import contextlib

import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.tools.tiers import slow
from zkfence_receivers import Outbox, ReceiverError, aio

from .tools.databases import Grant, Postgres


@pytest.fixture
def setup():
    return (Postgres,)


@pytest.fixture(
    params=["psycopg", "AsyncSession", "AsyncConnection", *slow("AsyncSession-asyncpg", "AsyncConnection-asyncpg")]
)
def run(request, db):
    """Return a function that runs ``program(job, outbox)`` and returns the committed entries."""

    async def main(program):
        async with contextlib.AsyncExitStack() as stack:
            store = await stack.enter_async_context(aio.PostgresReceiver(db.server.dsn, schema=db.schema))
            kind, _, driver = request.param.partition("-")
            engine = create_async_engine(db.engine_url(driver, None), connect_args=db.connect_args(driver))
            stack.push_async_callback(engine.dispose)
            session, grant = None, Grant(7)
            if request.param != "psycopg":
                opening = AsyncSession(engine) if kind == "AsyncSession" else engine.connect()
                session = await stack.enter_async_context(opening)
            await program(lambda: store.transaction({"a": grant, "b": grant}, session=session), Outbox(store))
        return db.sql("SELECT resource, body FROM outbox ORDER BY id")

    return lambda program: asyncio.run(main(program))


def test_entries_commit_and_roll_back_with_transaction_and_savepoints(db, run):
    async def program(job, outbox):
        with pytest.raises(LookupError):
            async with job() as connection:
                await outbox.add(connection, "a", b"rolled back")
                raise LookupError
        async with job() as connection:
            savepoint = getattr(connection, "begin_nested", None) or connection.transaction
            with pytest.raises(LookupError):
                async with savepoint():
                    await outbox.add(connection, "a", b"in a savepoint")
                    raise LookupError
            key = await outbox.add(connection, "a", b"debit")
            await outbox.add(connection, "b", b"credit")
            with pytest.raises(ReceiverError, match="not in a transaction"):
                outbox.add(connection, "c", b"another resource")
        with pytest.raises(ReceiverError, match="not in a transaction"):
            outbox.add(connection, "a", b"after the block")
        assert db.sql("SELECT body FROM outbox WHERE key = %s", key) == [(b"debit",)]

    assert run(program) == [("a", b"debit"), ("b", b"credit")]


def test_missing_await_rolls_back_transaction(db, run):
    async def program(job, outbox):
        with pytest.raises(TypeError, match=r"outbox\.add\(\) for 'b' was not awaited"):
            async with job() as connection:
                await outbox.add(connection, "a", b"debit")
                forgotten = outbox.add(connection, "b", b"credit")
        assert db.store.mark("a") is None
        async with job():
            with pytest.raises(ReceiverError, match="not in a transaction"):
                await forgotten  # The entry must not be added to this transaction.

    assert run(program) == []


def test_blocking_methods_require_blocking_receiver():
    outbox = Outbox(aio.PostgresReceiver("host=127.0.0.1 port=1"))
    for call in (outbox.failed, outbox.retry, lambda: outbox.relay([], print)):
        with pytest.raises(TypeError, match="instead of the asyncio receiver"):
            call()
