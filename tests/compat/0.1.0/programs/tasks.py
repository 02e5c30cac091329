"""Increment a Redis counter from concurrent asyncio tasks."""

import asyncio
import sys

import redis.asyncio

import zkfence.aio
from zkfence_receivers import aio

hosts, url = sys.argv[1:]


async def count(zk: zkfence.Client, store: aio.RedisReceiver) -> None:
    async with zkfence.aio.FencedLock(zk, "counters/7").acquire(timeout=60.0) as grant:
        counter = await store.claim("counter-7", grant)
        await counter.write(b"%d" % (int(await counter.read() or 0) + 1))
        async with counter.pipeline() as pipe:
            pipe.hincrby(counter.key("stats"), "writes", 1)
        assert pipe.results


async def main() -> None:
    async with zkfence.aio.connect(hosts) as zk, redis.asyncio.Redis.from_url(url) as client:
        store = aio.RedisReceiver(client)
        async with asyncio.TaskGroup() as group:
            for _ in range(10):
                group.create_task(count(zk, store))
        print(await client.get("zkfence:{counter-7}:data"), (await store.mark("counter-7")).token.sequence)
        grant = await zkfence.aio.FencedLock(zk, "counters/7").try_acquire()
        await grant.release()


asyncio.run(main())
