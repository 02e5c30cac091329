"""Connections to a demoted master serve no request, and are replaced. A pause of writes acknowledges nothing."""

import asyncio
import contextlib
import socket

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.tools.proxy import PlainLink, Proxy
from zkfence_receivers import OutcomeUnknown, ReceiverError, RedisReceiver, RetryableError, UnsafeStore, aio
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis

from .tools.hanging import set_client_timeout

REQUESTS = {
    "mark": lambda store: store.mark("r"),
    "size": lambda store: store.size("r"),
    "claim": lambda store: store.claim("r", Grant(9)),
}


@contextlib.contextmanager
def demoted(server):
    """Make ``server`` the replica of a master that never responds, so that its data stays out of date."""
    with socket.create_server(("127.0.0.1", 0)) as master, server.client() as admin:
        admin.execute_command("REPLICAOF", *master.getsockname())
        try:
            yield
        finally:
            admin.execute_command("REPLICAOF", "NO", "ONE")


@pytest.fixture(autouse=True)
def empty(server):
    with server.client() as admin:
        admin.flushall()


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", REQUESTS)
def test_demoted_master_serves_no_request(server, name, protocol):
    with server.client(protocol=protocol) as client:
        store = RedisReceiver(client)
        store.claim("r", Grant(7)).write(b"old")
        with demoted(server), pytest.raises(UnsafeStore, match="connect to the master"):
            REQUESTS[name](store)


def test_replica_is_retryable_only_if_it_is_otherwise_safe(server):
    with demoted(server), server.client() as client:
        with pytest.raises(RetryableError):
            RedisReceiver(client).claim("r", Grant(7))
        client.config_set("appendfsync", "no")
        try:
            with pytest.raises(UnsafeStore, match="appendfsync") as rejected:
                RedisReceiver(client).claim("r", Grant(7))
        finally:
            client.config_set("appendfsync", "always")
    assert not isinstance(rejected.value, RetryableError)


def test_error_for_replica_does_not_offer_to_skip_checks(server):
    with demoted(server), server.client() as client, pytest.raises(UnsafeStore, match="it is a replica") as rejected:
        RedisReceiver(client).claim("r", Grant(7))
    assert "asserted" not in str(rejected.value)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
@pytest.mark.parametrize("name", REQUESTS)
def test_first_request_after_switchover_reaches_new_master(server, name, kind):
    with (
        LocalRedis() as new,
        new.client() as direct,
        Proxy(f"{server.host}:{server.port}", PlainLink) as address,
        asyncio.Runner() as loop,
    ):
        RedisReceiver(direct).claim("r", Grant(8)).write(b"newer")
        if kind == "blocking":
            client = redis.Redis(server.host, address.port)
            store, result, close = RedisReceiver(client), lambda value: value, client.close
        else:
            client = redis.asyncio.Redis(host=server.host, port=address.port)
            store, result, close = aio.RedisReceiver(client), loop.run, client.aclose
        result(store.claim("r", Grant(7)))
        address.target = f"{new.host}:{new.port}"
        with demoted(server):
            found = result(REQUESTS[name](store))
        result(close())
        assert RedisReceiver(direct).mark("r").token == (9 if name == "claim" else 8)
        assert name == "claim" or found == REQUESTS[name](RedisReceiver(direct))


def test_paused_write_is_not_acknowledged_and_can_be_resent(server):
    with server.client() as admin, server.client(retry=Retry(NoBackoff(), 0), socket_timeout=60.0) as client:
        handle = RedisReceiver(client).claim("r", Grant(7))
        set_client_timeout(client, 0.1)
        admin.client_pause(60_000, all=False)
        try:
            with pytest.raises(OutcomeUnknown), handle.pipeline() as pipe:
                pipe.incr("n")
            assert admin.get("n") is None
        finally:
            admin.client_unpause()
        set_client_timeout(client, 60.0)
        assert pipe.resend() == [1]
        with pytest.raises(ReceiverError, match="only inside its `with` block"):
            pipe.incr("n")
