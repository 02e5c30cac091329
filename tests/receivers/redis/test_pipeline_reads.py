"""A command inside a pipeline has no result until the block exits."""

import asyncio

import pytest
import redis.asyncio

from zkfence_receivers import RedisReceiver, aio
from zkfence_receivers.conformance import Grant

# iter() stands for loops, list() and unpacking, which would never end if this test failed.
USES = {
    "if": bool,
    "comparison": lambda result: result != 1,
    "int": int,
    "float": float,
    "text": lambda result: f"{result}",
    "len": len,
    "index": lambda result: result[0],
    "loop": iter,
    "reversed": reversed,
    "in": lambda members: b"order-3" in members,
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
@pytest.mark.parametrize("mode", ["blocking", "asyncio"])
def test_using_queued_command_as_its_result_raises_and_discards_pipeline(server, mode, use):
    def job(pipe):
        assert pipe
        pipe.set("shipped", 1)
        use(pipe.smembers("paid"))

    def run():
        with RedisReceiver(client).claim("orders", Grant(7)).pipeline() as pipe:
            job(pipe)

    async def run_async():
        async with redis.asyncio.from_url(server.url) as connection:
            orders = await aio.RedisReceiver(connection).claim("orders", Grant(7))
            async with orders.pipeline() as pipe:
                job(pipe)

    with server.client() as client:
        client.flushall()
        with pytest.raises(TypeError, match="read with a regular client"):
            run() if mode == "blocking" else asyncio.run(run_async())
        assert not client.exists("shipped")


def test_commands_can_be_chained(server):
    with server.client() as client, RedisReceiver(client).claim("orders", Grant(7)).pipeline() as pipe:
        chained = pipe.set("n", 1).incr("n")
        chained.incr("n")
    assert pipe.results == chained.results == [True, 2, 3]


def test_rebound_pipeline_is_named_as_the_cause(server):
    with server.client() as client, RedisReceiver(client).claim("rebound", Grant(7)).pipeline() as pipe:
        pipe = pipe.set("rebound", 1)
        with pytest.raises(TypeError, match="Do not rebind the pipeline"):
            len(pipe)
