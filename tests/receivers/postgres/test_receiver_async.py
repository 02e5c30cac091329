"""Tests of the async PostgresReceiver beyond the conformance kit."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import psycopg
import pytest
from psycopg.pq import TransactionStatus
from psycopg_pool import AsyncConnectionPool

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import OutcomeUnknown, StaleToken, StoreBusy, StoreFailed, TransactionEnded, TurnHeld, aio
from zkfence_receivers.testing import LocalPgBouncer

from .tools.bench import Bench, Grant

Body = Callable[[Any], Awaitable[None]]


def run(bench: Bench, body: Body, *, source: str = "conninfo", dsn: str | None = None, **options: Any) -> None:
    """Run ``body`` with an async receiver in a new event loop."""
    conninfo = dsn or bench.server.dsn

    async def main() -> None:
        if source == "pool":
            async with AsyncConnectionPool(conninfo, min_size=2, open=False) as pool:
                await pool.wait()  # Open all connections first, so that they all take part from the start.
                await body(aio.PostgresReceiver(pool, schema=bench.schema, **options))
        elif source == "connection":
            async with await psycopg.AsyncConnection.connect(conninfo) as conn:
                await body(aio.PostgresReceiver(conn, schema=bench.schema, **options))
                assert not conn.autocommit
                assert conn.pgconn.transaction_status == TransactionStatus.IDLE
        else:
            async with aio.PostgresReceiver(conninfo, schema=bench.schema, **options) as store:
                await body(store)

    asyncio.run(main())


async def insert(bench: Bench, conn: Any, *numbers: int) -> None:
    for number in numbers:
        await conn.execute(bench.qualify("INSERT INTO {}.rows VALUES (%s)"), [number])


@pytest.mark.parametrize("source", ["conninfo", "pool", "connection"])
def test_read_write_and_transaction(bench: Bench, source: str) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        await store.migrate()
        assert await store.check() == "verified"
        handle = await store.claim("r", Grant(7))
        for data in (b"one", b"two"):
            await handle.write(data)
            assert await handle.read() == data
        async with handle.transaction(isolation_level="SERIALIZABLE") as conn:
            await insert(bench, conn, 1)
        with pytest.raises(LookupError):
            async with handle.transaction() as conn:
                await insert(bench, conn, 2)
                raise LookupError
        with pytest.raises(psycopg.errors.UniqueViolation):
            async with handle.transaction() as conn:
                await insert(bench, conn, 3, 3)
        with pytest.raises(TransactionEnded):
            async with handle.transaction() as conn:
                await insert(bench, conn, 4)
                await conn.execute("/**/ COMMIT; BEGIN")
                await insert(bench, conn, 5)
        with pytest.raises(TransactionEnded):
            async with handle.transaction() as conn:
                await insert(bench, conn, 6)
                await conn.commit()
        assert await handle.delete()
        await (await store.adopt("r", Grant(8))).write(b"new")
        with pytest.raises(StaleToken):
            await handle.write(b"late")

    run(bench, body, source=source)
    assert bench.rows == [1, 4]


@pytest.mark.slow
def test_concurrent_tasks_through_transaction_pooler(bench: Bench) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        async def work(name: str) -> None:
            handle = await store.claim(name, Grant(7))
            for number in range(5):
                await handle.write(b"%d" % number)
                async with handle.transaction() as conn:
                    await conn.execute("SELECT 1")
            assert await handle.read() == b"4"

        await asyncio.gather(*(work(f"r{number}") for number in range(6)))

    with LocalPgBouncer(bench.server) as pooler:
        run(bench, body, dsn=pooler.dsn)


def test_connections_set_tcp_user_timeout(bench: Bench) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        async with (await store.claim("r", Grant(7))).transaction() as conn:
            assert conn.info.get_parameters()["tcp_user_timeout"] == "20000"

    run(bench, body)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["conninfo", "pool"])
def test_statements_are_prepared_only_without_pooler(bench: Bench, source: str) -> None:
    prepared = []

    async def body(store: aio.PostgresReceiver) -> None:
        handle = await store.claim(f"r{len(prepared)}", Grant(7))
        for number in range(16):  # The pool alternates between its two connections.
            await handle.write(b"%d" % number)
        async with handle.transaction() as conn:
            cursor = await conn.execute("SELECT count(*) > 0 FROM pg_prepared_statements", prepare=False)
            prepared.append(await cursor.fetchone())

    with LocalPgBouncer(bench.server) as pooler:
        for dsn in (bench.server.dsn, pooler.dsn):
            run(bench, body, source=source, dsn=dsn)
    assert prepared == [(True,), (False,)]


@pytest.mark.parametrize("lost", ["request", "reply"])
def test_unacknowledged_commit_is_resolved(bench: Bench, lost: str) -> None:
    with Proxy(bench.server.port) as proxy:

        async def body(store: aio.PostgresReceiver) -> None:
            handle = await store.claim("r", Grant(7))

            async def change() -> None:
                async with handle.transaction() as conn:
                    await insert(bench, conn, 1)
                    getattr(proxy, f"lose_{lost}")("COMMIT\0")

            if lost == "reply":
                await change()
            else:
                with pytest.raises(StoreFailed, match="nothing was changed"):
                    await change()
            await handle.write(b"first")
            proxy.lose_reply("write_next")
            await handle.write(b"next")
            assert await handle.read() == b"next"
            proxy.refusing = True
            proxy.lose_reply("write_next")
            with pytest.raises(OutcomeUnknown):
                await handle.write(b"last")

        run(bench, body, dsn=bench.server.dsn_at(proxy.port))
    assert bench.rows == ([1] if lost == "reply" else [])


def test_cancelled_block_rolls_back_and_connection_is_reusable(bench: Bench) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        handle = await store.claim("r", Grant(7))

        async def change() -> None:
            async with handle.transaction() as conn:
                await insert(bench, conn, 1)
                await conn.execute(bench.qualify("SELECT pg_sleep(100), '{}'"))

        task = asyncio.create_task(change())
        await asyncio.to_thread(bench.wait_for_sleeping_session)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with handle.transaction() as conn:
            await insert(bench, conn, 2)

    run(bench, body, source="connection")
    assert (bench.rows, bench.op()) == ([2], 3)


@pytest.mark.parametrize("source", ["pool", "connection"])
def test_cancellation_at_any_step_leaves_connections_usable(bench: Bench, source: str) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        handle = await store.claim("r", Grant(7))
        steps = 0
        while True:
            await handle.write(b"data")
            task = asyncio.create_task(handle.delete())
            for _ in range(steps):
                await asyncio.sleep(0)
            steps += 1
            if task.done():
                assert await task
                break
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await handle.delete()  # Sends several statements in one batch.
            assert await handle.read() is None
        assert steps > 10

    run(bench, body, source=source)


def test_claim_cancelled_while_waiting_changes_nothing(bench: Bench) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        handle = await store.claim("r", Grant(7))
        newer = aio.PostgresReceiver(bench.server.dsn, schema=bench.schema)
        async with newer, handle.transaction() as conn:
            claim = asyncio.create_task(newer.claim("r", Grant(8)))
            await asyncio.to_thread(bench.wait_for_blocked_session)
            claim.cancel()
            with pytest.raises(asyncio.CancelledError):
                await claim
            await insert(bench, conn, 1)
        await handle.write(b"still the holder")

    run(bench, body)
    assert bench.rows == [1]


def test_receivers_sharing_connection_are_serialized(bench: Bench) -> None:
    async def main() -> None:
        async with await psycopg.AsyncConnection.connect(bench.server.dsn) as conn:
            first, second = (aio.PostgresReceiver(conn, schema=bench.schema) for _ in range(2))
            handle = await first.claim("r", Grant(7))
            async with handle.transaction():
                with pytest.raises(StoreBusy, match="give the receiver a pool"):
                    await second.mark("r")
                waiting = asyncio.create_task(second.claim("other", Grant(7)))
                await insert(bench, conn, 1)
                assert not waiting.done()
            await (await waiting).write(b"data")

    asyncio.run(main())
    assert bench.rows == [1]


@pytest.mark.parametrize("continues", [True, False])
def test_holder_superseded_during_block_gets_stale_token(bench: Bench, continues: bool) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        handle = await store.claim("r", Grant(7))
        with pytest.raises(StaleToken):
            async with handle.transaction() as conn:
                bench.terminate_backend(conn)
                await store.claim("r", Grant(8))
                if continues:
                    await conn.execute("SELECT 1")

    run(bench, body)


def test_nested_request_raises(bench: Bench) -> None:
    async def body(store: aio.PostgresReceiver) -> None:
        handle, other = await store.claim("r", Grant(7)), await store.claim("other", Grant(7))
        async with handle.transaction():
            with pytest.raises(TurnHeld):
                await handle.write(b"data")
            with pytest.raises(StoreBusy, match="give the receiver a pool"):
                await other.write(b"data")
        await other.write(b"data")

    run(bench, body, source="connection")
