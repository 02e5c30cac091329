"""Many receivers or requests on one redis-py client."""

import asyncio
import gc
import weakref

import pytest
import redis.asyncio

from zkfence_receivers import RedisReceiver, Stamp, StoreFailed, UnsafeStore, aio
from zkfence_receivers.testing import LocalRedisCluster

FULL = "connection pool is full.*max_connections.*BlockingConnectionPool"


@pytest.fixture(params=["blocking", "asyncio"])
def shared(request, server):
    """A function that creates a receiver on the client, one that waits for the result of a call, and the pool."""
    if request.param == "blocking":
        with server.client() as client:
            yield lambda: RedisReceiver(client), lambda result: result, client.connection_pool
    else:
        with asyncio.Runner() as runner:
            client = redis.asyncio.from_url(server.url, socket_timeout=60)
            yield lambda: aio.RedisReceiver(client), runner.run, client.connection_pool
            runner.run(client.aclose())


def test_receiver_per_job_leaves_no_callbacks(shared):
    receiver, result, _ = shared

    def callbacks_after(jobs):
        for _ in range(jobs):
            result(receiver().claim("r", Stamp(7)))
        gc.collect()
        return sum(type(each) is weakref.WeakMethod for each in gc.get_objects())

    before = callbacks_after(1)
    assert callbacks_after(50) <= before


def test_every_receiver_checks_server_after_every_reconnect(shared, server):
    receiver, result, pool = shared
    stores = [receiver(), receiver()]
    with server.client() as admin:
        for store in stores * 2:
            for each in stores:
                result(each.claim("r", Stamp(7)))
            result(pool.disconnect())
            result(receiver().claim("r", Stamp(7)))  # another receiver's check does not count
            admin.config_set("appendfsync", "everysec")
            try:
                with pytest.raises(UnsafeStore, match="appendfsync"):
                    result(store.claim("r", Stamp(7)))
            finally:
                admin.config_set("appendfsync", "always")


@pytest.mark.parametrize(
    ("kind", "options"), [(redis.ConnectionPool, {}), (redis.BlockingConnectionPool, {"timeout": 0.01})]
)
def test_full_pool_is_named_as_the_cause(server, kind, options):
    pool = kind.from_url(server.url, max_connections=1, socket_timeout=60, **options)
    with redis.Redis.from_pool(pool) as client:
        store = RedisReceiver(client)
        pool.get_connection()
        with pytest.raises(StoreFailed, match=FULL):
            store.claim("r", Stamp(7))


@pytest.mark.slow
def test_full_pool_of_asyncio_cluster_is_named_as_the_cause():
    async def main(port):
        async with redis.asyncio.RedisCluster("127.0.0.1", port, max_connections=1, socket_timeout=60) as client:
            client.get_primaries()[0].acquire_connection()
            with pytest.raises(StoreFailed, match=FULL):
                await aio.RedisReceiver(client).claim("r", Stamp(7))

    with LocalRedisCluster(masters=1) as cluster:
        asyncio.run(main(cluster.nodes[0].port))
