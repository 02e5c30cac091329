"""RedisReceiver on Redis Cluster and behind Sentinel: routing, slot migration and failover."""

import asyncio
import os
from collections.abc import Iterator
from enum import Enum
from itertools import count
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio
from redis.backoff import NoBackoff
from redis.cluster import RedisCluster
from redis.crc import key_slot
from redis.retry import Retry

from zkfence_receivers import ReceiverError, RedisReceiver, StaleToken, StoreFailed, UnsafeStore, aio
from zkfence_receivers._redis import _connections
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis, LocalRedisCluster, LocalRedisSentinel

from .tools.documented import WORKER, make_worker
from .tools.slots import move

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalRedisCluster]:
    with LocalRedisCluster() as cluster:
        yield cluster


@pytest.fixture
def client(cluster: LocalRedisCluster) -> Iterator[RedisCluster]:
    with cluster.client() as client:
        yield client


@pytest.fixture
def prefix() -> str:
    return f"test-{os.urandom(6).hex()}"


def node_of(cluster: LocalRedisCluster, client: RedisCluster, key: str) -> LocalRedis:
    port = client.get_node_from_key(key).port  # type: ignore[no-untyped-call]
    return next(node for node in cluster.nodes if node.port == port)


def test_retirement_is_rejected_on_cluster(cluster: LocalRedisCluster, client: RedisCluster) -> None:
    with cluster.nodes[0].client() as node:
        for each in (client, node):
            with pytest.raises(ReceiverError, match="another hash slot"):
                RedisReceiver(each)._check_retirement(all_upgraded=True)
    assert RedisReceiver(client)._floors() == {}


@pytest.mark.parametrize("rules", [[], ["-fcall"]])
def test_cluster_user_needs_no_access_to_floors(cluster: LocalRedisCluster, prefix: str, rules: list[str]) -> None:
    for node in cluster.nodes:
        with node.client() as admin:
            admin.function_flush()  # the library remembers that it runs in a cluster
            admin.execute_command("ACL SETUSER", "narrow", "reset", "on", ">pw", f"~{prefix}:{{r*", "+@all", *rules)
    with RedisCluster(cluster.nodes[0].host, cluster.nodes[0].port, username="narrow", password="pw") as client:
        handle = RedisReceiver(client, prefix=prefix).claim("r", stamp(7))
        handle.write(b"data")
        assert handle.read() == b"data"


def test_checks_fail_if_cluster_holds_floors(cluster: LocalRedisCluster, client: RedisCluster, prefix: str) -> None:
    async def check_async() -> None:
        async with redis.asyncio.RedisCluster(host=cluster.nodes[0].host, port=cluster.nodes[0].port) as connection:
            await aio.RedisReceiver(connection, prefix=prefix).check()

    store = RedisReceiver(client, prefix=prefix, durability="asserted")
    checks = [store.check, store._check_health, lambda: asyncio.run(check_async())]
    client.set(f"{prefix}:{{}}:floors", '{"ns/order-": "8"}')
    for check in checks:
        with pytest.raises(UnsafeStore, match="accepts stale writes"):
            check()
    client.delete(f"{prefix}:{{}}:floors")
    for check in checks:
        check()


def test_change_of_several_resources_needs_one_slot(client: RedisCluster, prefix: str) -> None:
    store = RedisReceiver(client, prefix=prefix)
    twin = next(name for number in count() if key_slot((name := f"r{number}").encode()) == key_slot(b"a"))
    a, b, same_slot = (store.claim(name, stamp(7)) for name in ("a", "b", twin))
    with pytest.raises(ReceiverError, match="one lock and one resource for both"):
        a.run_script("return 1", also=[b])
    with a.pipeline(also=[same_slot]) as pipe:
        pipe.incr(a.key("n")).incr(same_slot.key("n"))
    assert (pipe.results, store.mark(twin).written, store.mark("b").written) == ([1, 1], 7, None)


def test_resources_span_nodes_and_each_uses_one_slot(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str
) -> None:
    store = RedisReceiver(client, prefix=prefix)
    nodes = set()
    for number in range(20):
        handle = store.claim(f"r{{{number}", stamp(7))
        handle.write(b"data")
        assert handle.read() == b"data"
        key = handle.key("more {}")
        nodes.add(node_of(cluster, client, key).port)
        assert key_slot(key.encode()) == key_slot(key.rpartition("key:")[0].encode() + b"mark")
        client.set(key, "mine")
        mark = store.mark(f"r{{{number}")
        assert mark is not None
        assert mark.written == 7
        assert handle.delete() is True
    assert nodes == {node.port for node in cluster.nodes}
    assert store.check() == "verified"
    with pytest.raises(StaleToken):
        store.claim("r{3", stamp(6))


def test_mark_under_unencoded_key_must_be_moved_before_claim(cluster, client, prefix):
    store = RedisReceiver(client, prefix=prefix)
    store.check()
    store.claim("template", stamp(7))
    old, new = f"{prefix}:{{user:42}}:", f"{prefix}:{{user%3A42}}:"
    for _ in range(2):  # the second call uses the cached cluster detection
        response = client.fcall("zkfence_1_claim", 2, old + "mark", old + "data", "write", "7 4 1 ns/r a", "")
        assert response[0] == b"invalid-request"
    client.set(old + "mark", client.get(f"{prefix}:{{template}}:mark"))

    async def claim():
        async with redis.asyncio.RedisCluster(host="127.0.0.1", port=cluster.nodes[0].port) as other:
            await aio.RedisReceiver(other, prefix=prefix).claim("user:42", stamp(6))

    for name in ("user:42", Enum("Resource", {"USER": "user:42"}, type=str).USER):
        with pytest.raises(StoreFailed, match="Move that key"):
            store.claim(name, stamp(6))
    with pytest.raises(StoreFailed, match="Move that key"):
        asyncio.run(claim())
    client.restore(new + "mark", 0, client.dump(old + "mark"))
    client.delete(old + "mark")
    with pytest.raises(StaleToken):
        store.claim("user:42", stamp(6))
    handle = store.claim("user:42", stamp(8))
    with node_of(cluster, client, new).client() as node:
        errors = node.info("errorstats")
        handle.write(b"data")
        assert node.info("errorstats") == errors


def test_requests_follow_slot_migration(cluster: LocalRedisCluster, client: RedisCluster, prefix: str) -> None:
    store = RedisReceiver(client, prefix=prefix)
    handle = store.claim("r", stamp(7))
    handle.write(b"one")
    key = f"{prefix}:{{r}}:data"
    slot, source = key_slot(key.encode()), node_of(cluster, client, key)
    target = next(node for node in cluster.nodes if node is not source)
    move(cluster, slot, source, target, steps=1)
    handle.write(b"two")  # the keys are still on the source node
    move(cluster, slot, source, target, steps=2)
    handle.write(b"three")  # redirected with ASK
    assert handle.read() == b"three"
    with pytest.raises(StaleToken):
        store.claim("r", stamp(6))
    move(cluster, slot, source, target, steps=3)
    handle.write(b"four")  # redirected with MOVED
    assert handle.read() == b"four"
    with target.client() as at_target:
        assert at_target.get(key) == b"four"
    move(cluster, slot, target, source)
    assert handle.read() == b"four"


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_moved_slot_no_longer_needs_its_former_node(cluster, client, prefix, kind):
    source = node_of(cluster, client, "r")
    target = next(node for node in cluster.nodes if node is not source)
    with asyncio.Runner() as loop:
        connection = redis.asyncio.RedisCluster(host=source.host, port=source.port)
        if kind == "blocking":
            store, result = RedisReceiver(client, prefix=prefix), lambda value: value
        else:
            store, result = aio.RedisReceiver(connection, prefix=prefix), loop.run
        handle, errors = result(store.claim("r", stamp(7))), {}
        for old, new in (source, target), (target, source):
            move(cluster, key_slot(b"r"), old, new)
            result(handle.write(b"redirected"))
            with old.client() as former:
                former.config_resetstat()
                result(handle.write(b"direct"))
                errors |= former.info("errorstats")
            assert result(handle.read()) == b"direct"
        loop.run(connection.aclose())
    assert not errors


def test_write_succeeds_if_migration_ends_on_the_source_first(cluster, client, prefix):
    handle = RedisReceiver(client, prefix=prefix).claim("handed-over", stamp(7))
    handle.write(b"before")
    slot, source = key_slot(b"handed-over"), node_of(cluster, client, "handed-over")
    target = next(node for node in cluster.nodes if node is not source)
    move(cluster, slot, source, target, steps=2)
    with source.client() as at_source, target.client() as at_target:
        assign = "CLUSTER", "SETSLOT", slot, "NODE", at_target.execute_command("CLUSTER MYID")
        at_source.execute_command(*assign)
        try:
            handle.write(b"during")
            assert handle.read() == b"during"
        finally:
            at_target.execute_command(*assign)


def test_script_follows_migration_and_rejects_other_slots(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str
) -> None:
    handle = RedisReceiver(client, prefix=prefix).claim("r", stamp(7))
    handle.write(b"data")
    key, count = f"{{r}}:{prefix}", "return redis.call('INCR', KEYS[1])"
    assert handle.run_script(count, [key]) == 1
    with pytest.raises(ReceiverError, match="slot"):
        handle.run_script(count, ["elsewhere"])
    source = node_of(cluster, client, key)
    target = next(node for node in cluster.nodes if node is not source)
    for steps in (2, 3):  # ASK to a node that has not cached the script, then MOVED
        move(cluster, key_slot(b"r"), source, target, steps=steps)
        assert handle.run_script(count, [key]) == steps
    move(cluster, key_slot(b"r"), target, source)


def test_documented_acl_user_works_on_cluster(cluster: LocalRedisCluster, client: RedisCluster) -> None:
    for node in cluster.nodes:
        with node.client() as direct:
            make_worker(direct)
    with cluster.client(**WORKER) as worker:
        handle = RedisReceiver(worker).claim("r", stamp(7))
        handle.write(b"one")
        source = node_of(cluster, client, "zkfence:{r}:mark")
        target = next(node for node in cluster.nodes if node is not source)
        move(cluster, key_slot(b"r"), source, target, steps=2)
        handle.write(b"two")
        assert handle.read() == b"two"
        move(cluster, key_slot(b"r"), source, target)
        move(cluster, key_slot(b"r"), target, source)


def test_write_waits_for_slot_migration(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = RedisReceiver(client, prefix=prefix)
    claimed = store.claim("r", stamp(7))  # the data key does not exist, so requests fail during the migration
    slot, source = key_slot(f"{prefix}:{{r}}:mark".encode()), node_of(cluster, client, f"{prefix}:{{r}}:mark")
    target = next(node for node in cluster.nodes if node is not source)
    left = 1.0  # simulated seconds until the migration completes

    def pause(seconds: float) -> None:
        nonlocal left
        if left > 0 >= left - seconds:
            move(cluster, slot, source, target)
        left -= seconds

    monkeypatch.setattr(_connections, "time", SimpleNamespace(sleep=pause))
    move(cluster, slot, source, target, steps=1)
    claimed.write(b"one")
    assert left <= 0
    assert claimed.read() == b"one"
    move(cluster, slot, target, source)


def test_write_waits_while_cluster_is_down(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node rejects all requests, as it does during the election of a new master."""
    claimed = RedisReceiver(client, prefix=prefix).claim("r", stamp(7))
    unserved, left = key_slot(b"r") + 1, 1.0  # `left` counts the simulated seconds until all slots are served again.
    with node_of(cluster, client, f"{prefix}:{{r}}:mark").client() as node:

        def pause(seconds: float) -> None:
            nonlocal left
            if left > 0 >= left - seconds:
                node.execute_command("CLUSTER", "ADDSLOTS", unserved)
            left -= seconds

        monkeypatch.setattr(_connections, "time", SimpleNamespace(sleep=pause))
        node.execute_command("CLUSTER", "DELSLOTS", unserved)
        try:
            claimed.write(b"one")
        finally:
            if left > 0:
                node.execute_command("CLUSTER", "ADDSLOTS", unserved)
            cluster.wait_until_ready()
    assert left <= 0
    assert claimed.read() == b"one"


def test_keys_split_across_nodes_raise_store_failed(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_connections, "RETRY_DELAYS", (0.0,))
    store = RedisReceiver(client, prefix=prefix)
    handle = store.claim("half", stamp(7))
    handle.write(b"one")
    key = f"{prefix}:{{half}}:data"
    slot, source = key_slot(key.encode()), node_of(cluster, client, key)
    target = next(node for node in cluster.nodes if node is not source)
    move(cluster, slot, source, target, steps=1)
    with source.client() as at_source:
        at_source.execute_command("MIGRATE", target.host, target.port, key, 0, 5000)
    with pytest.raises(StoreFailed, match="moving"):
        handle.write(b"two")
    move(cluster, slot, source, target)
    assert handle.read() == b"one"
    handle.write(b"two")
    move(cluster, slot, target, source)


def test_plain_client_error_suggests_redis_cluster(
    cluster: LocalRedisCluster, client: RedisCluster, prefix: str
) -> None:
    key = f"{prefix}:{{r}}:data"
    elsewhere = next(node for node in cluster.nodes if node is not node_of(cluster, client, key))
    with elsewhere.client() as plain, pytest.raises(StoreFailed, match="RedisCluster"):
        RedisReceiver(plain, prefix=prefix).claim("r", stamp(7))


def test_asyncio_delegate_writes_after_node_restart(cluster, client, prefix):
    async def run():
        async with redis.asyncio.RedisCluster(host=node.host, port=node.port) as connection:
            handle = await aio.RedisReceiver(connection, prefix=prefix).claim("r", stamp(7, None))
            for step in node.stop, node.restart, cluster.wait_until_ready:
                await asyncio.to_thread(step)
            await handle.write(b"after")
            assert await handle.read() == b"after"

    node = node_of(cluster, client, "r")
    asyncio.run(run())


def test_receiver_reconnects_after_node_restart(cluster: LocalRedisCluster, client: RedisCluster, prefix: str) -> None:
    store = RedisReceiver(client, prefix=prefix)
    handle = store.claim("r", stamp(7))
    handle.write(b"one")
    node = node_of(cluster, client, f"{prefix}:{{r}}:data")
    with node.client() as direct:
        direct.config_set("appendfsync", "everysec")
        handle.write(b"not noticed")  # settings are not rechecked on an existing connection
        direct.config_set("appendfsync", "always")
        direct.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
    node.kill()
    node.restart()
    cluster.wait_until_ready()
    handle.write(b"two")
    assert handle.read() == b"two"


@pytest.fixture(scope="module")
def sentinel_setup() -> Iterator[LocalRedisSentinel]:
    with LocalRedisSentinel() as sentinel_setup:
        yield sentinel_setup


def test_failover_is_followed_and_new_master_is_verified(sentinel_setup: LocalRedisSentinel) -> None:
    with sentinel_setup.client(socket_timeout=5, retry=Retry(NoBackoff(), 3)) as client:
        store = RedisReceiver(client, replicas=1, replicas_timeout=5)
        handle = store.claim("r", stamp(7))
        handle.write(b"one")
        with sentinel_setup.replica.client() as replica:
            replica.config_set("appendfsync", "everysec")
        sentinel_setup.fail_over()
        with pytest.raises(UnsafeStore, match="appendfsync is 'everysec'"):
            handle.write(b"two")
        with sentinel_setup.replica.client() as master:
            master.config_set("appendfsync", "always")
        RedisReceiver(client, replicas=0).claim("r", stamp(8, holder="guid-b")).write(b"three")
        with pytest.raises(StaleToken):
            handle.write(b"late")
        with sentinel_setup.replica.client() as master:
            assert master.get("zkfence:{r}:data") == b"three"


def test_direct_sentinel_connection_is_rejected(sentinel_setup: LocalRedisSentinel) -> None:
    with redis.Redis(port=sentinel_setup.port) as client, pytest.raises(UnsafeStore, match="is a Sentinel"):
        RedisReceiver(client).claim("r", stamp(7))
