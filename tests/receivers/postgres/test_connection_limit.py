"""A receiver created from a connection string opens at most ``max_connections`` and queues further requests."""

import asyncio
import contextlib
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg_pool import ConnectionPool

from zkfence_receivers import Stamp, StoreBusy, aio
from zkfence_receivers.testing._wait import wait_until

from .tools.bench import LOCK, Grant, long_timeouts


def in_new_context(call, *arguments):
    """Run ``call`` in a fresh context, so that it does not count as nested in the current transaction block."""
    return contextvars.Context().run(call, *arguments)


def test_thread_burst_reuses_bounded_number_of_connections(bench):
    store = bench.open(max_connections=3)

    def job(number):
        with store.transaction(f"r{number}", Grant(7)) as connection:
            bench.add(connection, number)
            return connection.info.backend_pid

    with ThreadPoolExecutor(20) as executor:
        assert len(set(executor.map(job, range(100)))) <= 3
    assert bench.rows == list(range(100))


def test_task_burst_is_bounded_and_cancellation_frees_slots(bench):
    async def main():
        async with aio.PostgresReceiver(bench.server.dsn, schema=bench.schema, max_connections=3) as store:

            async def job(number):
                async with store.transaction(f"r{number}", Grant(7)) as connection:
                    await connection.execute(bench.qualify("INSERT INTO {}.rows VALUES (%s)"), [number])
                    return connection.info.backend_pid

            tasks = [asyncio.create_task(job(number)) for number in range(100)]
            await asyncio.sleep(0)
            for task in tasks[10:50]:
                task.cancel()
            return set(await asyncio.gather(*tasks[:10], *tasks[50:]))

    assert len(asyncio.run(main())) <= 3
    assert bench.rows == [*range(10), *range(50, 100)]


def test_queue_timeout_raises_store_busy_unless_nested(bench):
    store = bench.open(max_connections=1, lock_timeout=0.5, idle_timeout=0.4)
    with long_timeouts(store), store.transaction("outer", Grant(7)):
        with store.transaction("inner", Grant(7)) as inner:
            bench.add(inner, 1)
        with pytest.raises(StoreBusy, match="max_connections"):
            in_new_context(store.claim, "other", Grant(7))
    with long_timeouts(store):
        in_new_context(store.claim, "other", Grant(7))
    assert bench.rows == [1]


def test_stalled_resource_does_not_starve_others(bench):
    store = bench.open(max_connections=4, lock_timeout=100, idle_timeout=90)
    stalled = store.claim("stalled", Grant(6)).resource
    with ThreadPoolExecutor(10) as executor, bench.server.connect() as other:
        other.execute(bench.qualify("SELECT FROM {}.marks FOR UPDATE"))
        claims = [executor.submit(store.claim, stalled, Stamp(7, LOCK, "guid")) for _ in range(10)]
        assert wait_until(lambda: bench.waiting() >= 3, timeout=60.0)
        with store.transaction("other", Grant(7)) as connection:
            bench.add(connection, 1)
        assert not any(claim.done() for claim in claims)
    assert [claim.result().resource for claim in claims] == [stalled] * 10


@pytest.mark.parametrize("limit", [0, -1, 2.5, "10", True])
def test_invalid_limit_is_rejected(bench, limit):
    with pytest.raises(ValueError, match="max_connections must be an integer"):
        bench.open(max_connections=limit)


def test_user_pool_is_limited_only_by_its_size(bench):
    with ConnectionPool(bench.server.dsn, min_size=1, max_size=12) as pool, contextlib.ExitStack() as blocks:
        with pytest.raises(ValueError, match="max_size"):
            bench.open(pool, max_connections=5)
        store = bench.open(pool)
        for number in range(12):
            bench.add(in_new_context(blocks.enter_context, store.transaction(f"r{number}", Grant(7))), number)
    assert bench.rows == list(range(12))
