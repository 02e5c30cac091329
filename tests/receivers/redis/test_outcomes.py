"""An applied change is never reported as retryable, nor an unreplicated one as confirmed."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio

import zkfence
from tests.tools.lossy_proxy import Proxy
from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT, eventually
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import OutcomeUnknown, RedisReceiver, RetryableError, StaleToken, StoreFailed, UnsafeStore, aio
from zkfence_receivers.conformance import Grant, stamp
from zkfence_receivers.testing import LocalRedis, LocalRedisSentinel

from .test_switchover import demoted
from .tools.backends import WITHOUT_FUNCTIONS
from .tools.wire import valkey

COUNT = "return redis.call('INCR', KEYS[1])"


@pytest.fixture
def direct(server):
    with server.client() as client:
        client.flushall()
        yield client


@pytest.fixture(params=["blocking", "asyncio"])
def worker(request, server, direct):
    """A handle whose client connects through a proxy and does not retry. ``result`` completes a call."""
    with Proxy(server.port) as proxy, asyncio.Runner() as loop:
        url = f"redis://127.0.0.1:{proxy.port}"
        if request.param == "blocking":
            client = redis.from_url(url)
            store, result, close = RedisReceiver(client), lambda value: value, client.close
        else:
            client = redis.asyncio.from_url(url)
            store, result, close = aio.RedisReceiver(client), loop.run, client.aclose
        handle = result(store.claim("r", Grant(7)))
        yield SimpleNamespace(handle=handle, result=result, proxy=proxy, pool=client.connection_pool)
        result(close())


def then_time_out(method):
    """Wrap a blocking or asyncio method so that it raises after it has done its work."""

    async def finish(pending):
        await pending
        raise redis.TimeoutError("cleanup timed out")

    def call(*args, **options):
        if pending := method(*args, **options):
            return finish(pending)
        raise redis.TimeoutError("cleanup timed out")

    return call


def test_failure_to_release_connection_does_not_replace_outcome(worker, direct, monkeypatch, caplog):
    monkeypatch.setattr(worker.pool, "release", then_time_out(worker.pool.release))
    assert worker.result(worker.handle.run_script(COUNT, ["n"])) == 1
    assert "cleanup timed out" in caplog.text
    RedisReceiver(direct).claim("r", Grant(8))
    with pytest.raises(StaleToken):
        worker.result(worker.handle.write(b"late"))


def test_failure_to_disconnect_does_not_hide_partial_change(server, direct, monkeypatch):
    RedisReceiver(direct).claim("r", stamp(7)).write(b"data")
    direct.execute_command("ACL", "SETUSER", "no-set", "on", "nopass", "~*", "+@all", "-set")

    async def delete():
        async with redis.asyncio.Redis(port=server.port, username="no-set", password="-") as client:
            with monkeypatch.context() as patch:
                patch.setattr(
                    redis.asyncio.Connection, "disconnect", then_time_out(redis.asyncio.Connection.disconnect)
                )
                await aio.RedisReceiver(client).apply_stamped("r", None, stamp(7, op=9))

    with pytest.raises(OutcomeUnknown):
        asyncio.run(delete())
    assert not direct.exists("zkfence:{r}:data")


def test_lost_response_is_unknown_while_caller_handles_readonly_error(worker, direct):
    worker.result(worker.handle.run_script(COUNT, ["n"]))
    worker.proxy.lose_reply("EVALSHA")
    try:
        raise redis.ReadOnlyError("an earlier command reached a replica")
    except redis.ReadOnlyError:
        with pytest.raises(OutcomeUnknown, match="do not restart the job"):
            worker.result(worker.handle.run_script(COUNT, ["n"]))
    assert direct.get("n") == b"2"


@pytest.mark.slow
def test_readonly_response_through_sentinel_is_retryable():
    with LocalRedisSentinel() as setup:
        sentinel = redis.Sentinel([("127.0.0.1", setup.port)])
        with sentinel.sentinels[0], sentinel.master_for(setup.name) as client:
            handle = RedisReceiver(client, durability="asserted").claim("r", stamp(7, None))
            with demoted(setup.master), pytest.raises(UnsafeStore) as caught:
                handle.write(b"data")
    assert isinstance(caught.value, RetryableError)


@pytest.fixture(scope="module")
def watched():
    with LocalRedisSentinel() as setup:
        yield setup


@pytest.fixture(params=["blocking", "asyncio"])
def through_sentinel(request, watched):
    """A store that waits for a replica, and whose client does not retry. ``result`` completes a call."""
    is_async = request.param == "asyncio"
    with asyncio.Runner() as loop, watched.master.client() as admin:
        eventually(lambda: admin.flushall() and admin.wait(1, 100), "the replica follows")
        sentinel = (redis.asyncio if is_async else redis).Sentinel([("127.0.0.1", watched.port)])
        client = sentinel.master_for(watched.name, socket_timeout=TIMEOUT)
        store = (aio.RedisReceiver if is_async else RedisReceiver)(client, replicas=1, replicas_timeout=TIMEOUT)
        result = loop.run if is_async else lambda value: value
        yield SimpleNamespace(handle=result(store.claim("r", Grant(7))), result=result, admin=admin)
        for each in client, *sentinel.sentinels:
            result(each.aclose() if is_async else each.close())


def interrupt_wait(watched, worker, change, how="demotion"):
    """Interrupt ``change`` while it waits for the replica, and return its error."""
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        watched.replica.pause()
        stack.callback(watched.replica.resume)
        running = pool.submit(lambda: worker.result(change()))
        eventually(lambda: running.done() or worker.admin.info()["blocked_clients"], "the change waits")
        if how == "demotion":
            stack.enter_context(demoted(watched.master))
        else:
            worker.admin.client_kill_filter(_type="normal", skipme=True)
        return running.exception()


@pytest.mark.slow
def test_demotion_during_wait_for_replicas_is_unknown(watched, through_sentinel):
    worker = through_sentinel
    error = interrupt_wait(watched, worker, lambda: worker.handle.write(b"new"))
    assert (type(error), error.half_done, worker.admin.get("zkfence:{r}:data")) == (OutcomeUnknown, False, b"new")


@pytest.mark.slow
def test_stale_write_stays_retryable_despite_demotion_during_wait(watched, through_sentinel):
    worker = through_sentinel

    def write_after_newer_claim():
        RedisReceiver(worker.admin, durability="asserted").claim("r", Grant(8))
        return worker.handle.write(b"late")

    assert isinstance(interrupt_wait(watched, worker, write_after_newer_claim), RetryableError)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["demotion", "disconnection"])
def test_interrupted_wait_does_not_hide_half_done_change(watched, through_sentinel, how):
    worker = through_sentinel
    worker.result(worker.handle.write(b"data"))
    worker.admin.execute_command("ACL", "SETUSER", "default", "-set")
    try:
        error = interrupt_wait(watched, worker, worker.handle.delete, how)
    finally:
        worker.admin.execute_command("ACL", "SETUSER", "default", "+@all")
    assert error.half_done


@pytest.mark.slow
def test_demotion_before_write_that_would_wait_is_retryable(watched, through_sentinel):
    worker = through_sentinel
    with demoted(watched.master), pytest.raises(UnsafeStore) as caught:
        worker.result(worker.handle.write(b"new"))
    assert isinstance(caught.value, RetryableError)
    assert isinstance(caught.value.__cause__, redis.ConnectionError)
    assert worker.admin.get("zkfence:{r}:data") is None


@pytest.fixture(scope="module", params=["redis", "valkey"])
def replicated(request):
    binary = valkey() if request.param == "valkey" else None
    with (
        LocalRedis(executable=binary, config={"repl-diskless-sync-delay": 0}) as master,
        LocalRedis(executable=binary, config={"replicaof": f"{master.host} {master.port}"}) as replica,
        master.client() as admin,
    ):
        admin.execute_command("ACL", "SETUSER", "scripts", *WITHOUT_FUNCTIONS)
        yield master, replica


@contextmanager
def configured(server, name, value):
    with server.client() as admin:
        admin.config_set(name, value)
        try:
            yield
        finally:
            admin.config_set(name, 0)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["scripts", "default"])
@pytest.mark.parametrize("setting", ["min-replicas-to-write", "maxmemory"])
def test_retry_on_master_that_rejects_writes_is_confirmed_only_by_replica(replicated, setting, user):
    master, replica = replicated

    def send(op, **options):
        with master.client(username=user, password="-") as client:  # WAIT counts per connection, so use a new one
            store = RedisReceiver(client, durability="asserted", **options)
            return store.apply_stamped(f"{setting}-{user}", b"data", stamp(7, op=op))

    send(1, replicas=1, replicas_timeout=TIMEOUT)
    replica.pause()
    try:
        send(2)
        with configured(master, setting, 2), pytest.raises(OutcomeUnknown if user == "scripts" else StoreFailed):
            send(2, replicas=1, replicas_timeout=0.05)
    finally:
        replica.resume()
    if user == "scripts":  # the server does not even start a function
        with configured(master, setting, 2):
            assert send(2).duplicate
        with configured(master, "maxmemory", 2):
            assert send(2, replicas=1, replicas_timeout=TIMEOUT).duplicate
    assert send(2, replicas=1, replicas_timeout=TIMEOUT).duplicate


def test_retry_that_cannot_rewrite_mark_does_not_trust_wait(server, direct):
    direct.execute_command("ACL", "SETUSER", "scripts", *WITHOUT_FUNCTIONS)
    with server.client(username="scripts", password="-") as client:
        RedisReceiver(client).apply_stamped("r", b"data", stamp(7))
        with configured(server, "min-replicas-to-write", 1):
            assert RedisReceiver(client).apply_stamped("r", b"data", stamp(7)).duplicate
            with pytest.raises(OutcomeUnknown, match="NOREPLICAS"):
                RedisReceiver(client, replicas=1, replicas_timeout=0.01).apply_stamped("r", b"data", stamp(7))


@pytest.mark.parametrize("names", ["a", *slow("ab")])
def test_resend_fails_in_forked_child_but_works_after_release(direct, names):
    store = RedisReceiver(direct)
    with MemoryZooKeeper() as keeper, zkfence.connect(keeper.hosts, session_timeout=60) as zk:
        with zkfence.FencedLock(zk, "stock") as grant:
            first, *others = (store.claim(name, grant) for name in names)
            with first.pipeline(also=others) as pipe:
                pipe.incr("n")
            if not (child := os.fork()):
                try:
                    pipe.resend()
                except zkfence.ForkedError:
                    os._exit(0)
                finally:
                    os._exit(1)
            assert os.waitpid(child, 0)[1] == 0
        assert pipe.resend() == [1]
