"""A refused handshake means that nothing was sent, but says nothing about an earlier attempt."""

import asyncio
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import OutcomeUnknown, RedisReceiver, StoreFailed, aio
from zkfence_receivers.conformance import Grant, stamp

COUNT = "return redis.call('INCR', KEYS[1])"
MISSING_DATABASE = 16


@pytest.fixture
def direct(server):
    with server.client() as client:
        client.flushall()
        yield client


@pytest.fixture(params=["blocking", "asyncio"])
def worker(request, server, direct):
    """A receiver whose client retries once. After ``refuse()``, the handshake of every reconnect fails."""
    with Proxy(server.port) as proxy, asyncio.Runner() as loop:
        url = f"redis://127.0.0.1:{proxy.port}?retry_on_timeout=true"
        if request.param == "blocking":
            client = redis.from_url(url)
            store, result, close = RedisReceiver(client), lambda value: value, client.close
        else:
            client = redis.asyncio.from_url(url)
            store, result, close = aio.RedisReceiver(client), loop.run, client.aclose
        connection = result(client.connection_pool.get_connection())
        result(client.connection_pool.release(connection))
        yield SimpleNamespace(
            store=store,
            result=result,
            proxy=proxy,
            refuse=lambda: setattr(connection, "db", MISSING_DATABASE),
            disconnect=lambda: result(connection.disconnect()),
        )
        result(close())


def test_refused_handshake_reports_that_nothing_was_sent(worker, direct):
    handle = worker.result(worker.store.claim("r", Grant(7)))
    worker.refuse()
    worker.disconnect()
    for request in (
        lambda: worker.store.claim("new", Grant(7)),
        lambda: worker.store.apply_stamped("new", b"data", stamp(7)),
        lambda: worker.store.mark("r"),
        lambda: handle.write(b"data"),
        lambda: handle.run_script(COUNT, ["n"]),
        handle.read,
        handle.delete,
    ):
        with pytest.raises(StoreFailed, match=r"nothing was sent.*DB index is out of range"):
            worker.result(request())
    assert direct.keys() == [b"zkfence:{r}:mark"]


def test_refused_handshake_after_lost_response_leaves_outcome_unknown(worker, direct):
    handle = worker.result(worker.store.claim("r", Grant(7)))
    worker.result(handle.run_script(COUNT, ["n"]))
    worker.proxy.lose_reply("EVALSHA", then=worker.refuse)

    with pytest.raises(OutcomeUnknown, match="DB index is out of range") as unknown:
        worker.result(handle.run_script(COUNT, ["n"]))
    with pytest.raises(OutcomeUnknown, match="DB index is out of range"):
        worker.result(handle.run_script(COUNT, ["n"], retry=unknown.value))

    assert direct.get("n") == b"2"


def test_refused_handshake_of_pipeline_resend_leaves_outcome_unknown(worker, direct):
    pipe = worker.result(worker.store.claim("r", Grant(7))).pipeline()

    def send():
        with pipe:
            pipe.incr("n")

    async def send_async():
        async with pipe:
            pipe.incr("n")

    worker.proxy.lose_reply("FCALL", then=worker.refuse)
    for attempt in (send if isinstance(worker.store, RedisReceiver) else send_async, pipe.resend):
        with pytest.raises(OutcomeUnknown, match="DB index is out of range"):
            worker.result(attempt())
    assert direct.get("n") == b"1"


def test_unrecognized_error_from_sent_request_leaves_outcome_unknown(worker, direct):
    handle = worker.result(worker.store.claim("r", Grant(7)))
    direct.function_load(
        "#!lua name=zkfence_1\nredis.register_function('zkfence_1_write_with_floors', "
        "function(keys) redis.call('SET', keys[2], 'partial') error('unexpected') end)",
        replace=True,
    )
    try:
        with pytest.raises(OutcomeUnknown, match="unexpected"):
            worker.result(handle.write(b"data"))
    finally:
        direct.function_flush()
    assert direct.get("zkfence:{r}:data") == b"partial"
