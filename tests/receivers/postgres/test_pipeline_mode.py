"""Requests are refused while the user has put their connection in psycopg's pipeline mode."""

import contextlib

import psycopg
import pytest

from zkfence import can_retry
from zkfence_receivers import PostgresReceiver, ReceiverError, aio
from zkfence_receivers.conformance import Grant

from .tools.clients import add, done, each_client, entered, opened


@pytest.mark.parametrize("autocommit", [False, True])
@each_client("connection")
async def test_request_inside_a_pipeline_is_refused_and_the_connection_stays_usable(bench, kind, autocommit):
    driver = psycopg.Connection if kind.startswith("blocking") else psycopg.AsyncConnection
    receiver = PostgresReceiver if kind.startswith("blocking") else aio.PostgresReceiver
    async with entered(await done(driver.connect(bench.server.dsn, autocommit=autocommit))) as connection:
        store = receiver(connection, schema=bench.schema)
        async with entered(connection.pipeline()):
            await add(bench, connection, 1)
            with pytest.raises(ReceiverError, match="pipeline mode") as raised:
                async with entered(store.transaction("r", Grant(9))):
                    pytest.fail("the block ran")
            with pytest.raises(ReceiverError, match="pipeline mode"):
                await done(store.claim("r", Grant(9)))
        await done(connection.commit())
        async with entered(store.transaction("r", Grant(1))) as block, entered(block.pipeline()):
            await add(bench, block, 2)
    assert (bench.rows, can_retry(raised.value)) == ([1, 2], False)


@each_client("conninfo")
async def test_block_that_exits_inside_its_pipeline_commits_nothing(bench, kind):
    async def block(store, stack):
        async with entered(store.transaction("r", Grant(9))) as connection:
            pipeline = await stack.enter_async_context(entered(connection.pipeline()))
            await add(bench, connection, 1)
            await done(pipeline.sync())

    async with opened(bench, kind) as store:
        with pytest.raises(ReceiverError, match="still in pipeline mode"):
            async with contextlib.AsyncExitStack() as stack:
                await block(store, stack)
        async with entered(store.transaction("r", Grant(1))) as connection:
            await add(bench, connection, 2)
    assert bench.rows == [2]
