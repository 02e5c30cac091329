"""A listing of Redis is complete or fails: with limited users, in a cluster, and across restarts and failovers."""

import asyncio
import os

import pytest
import redis.asyncio
from redis.crc import key_slot

from zkfence_receivers import RedisReceiver, StoreFailed, UnsafeStore, aio
from zkfence_receivers._listing import PAGE_SIZE
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedisCluster, LocalRedisSentinel

from .tools.documented import WORKER, make_worker
from .tools.slots import move

NAMES = sorted(f"r{number}" for number in range(30))


@pytest.fixture(scope="module")
def cluster():
    with LocalRedisCluster() as cluster:
        yield cluster


def filled(client, **options):
    store = RedisReceiver(client, prefix=os.urandom(6).hex(), **options)
    for name in NAMES:
        store.claim(name, stamp(5))
    return store


def begun(store, client):
    """Return a listing that has yielded a name, and needs more calls of SCAN."""
    client.mset({f"other-{number}": "" for number in range(3 * PAGE_SIZE)})
    listing = store.resources()
    next(listing)
    return listing


def test_minimal_user_is_told_to_add_scan(server):
    with server.client() as admin:
        make_worker(admin)
        with server.client(**WORKER, decode_responses=True) as client:
            store = RedisReceiver(client)
            handle = store.claim("a", stamp(5))
            admin.set(handle.key("}:mark"), "not a mark")
            admin.set("zkfence:other:{b}:mark", "of another prefix")
            with pytest.raises(StoreFailed, match=r"needs \+scan"):
                list(store.resources())
            admin.execute_command("ACL SETUSER worker +scan")
            assert list(store.resources()) == ["a"]

            admin.execute_command("ACL SETUSER worker resetkeys ~zkfence:{a*")
            with pytest.raises(StoreFailed, match="lacks a permission"):
                store._all_floors()


@pytest.mark.slow
def test_restart_fails_the_listing_and_the_next_one_works(server):
    with server.client() as client:
        store = filled(client)
        listing = begun(store, client)
        server.restart()
        with pytest.raises(StoreFailed):
            list(listing)
        assert sorted(store.resources()) == NAMES


@pytest.mark.slow
def test_failover_fails_the_listing_and_replica_is_refused():
    with LocalRedisSentinel() as servers, servers.client() as client:
        store = filled(client, replicas=1)
        with servers.replica.client() as replica, pytest.raises(UnsafeStore, match="replica"):
            list(RedisReceiver(replica, prefix=store.prefix).resources())
        listing = begun(store, client)
        servers.fail_over()
        with pytest.raises(StoreFailed, match="may be incomplete"):
            list(listing)
        assert sorted(store.resources()) == NAMES


@pytest.mark.slow
def test_cluster_is_listed_on_every_master(cluster):
    async def collect(prefix):
        async with redis.asyncio.RedisCluster(host=cluster.nodes[0].host, port=cluster.nodes[0].port) as client:
            return [name async for name in aio.RedisReceiver(client, prefix=prefix).resources()]

    for node in cluster.nodes:
        with node.client() as admin:
            make_worker(admin)
            admin.execute_command("ACL SETUSER worker +scan +cluster|nodes +command")
    with cluster.client() as admin, cluster.client(**WORKER) as client, cluster.nodes[0].client() as node:
        (store := filled(admin)).check()
        assert sorted(RedisReceiver(client, prefix=store.prefix).resources()) == NAMES
        assert sorted(asyncio.run(collect(store.prefix))) == NAMES
        with pytest.raises(StoreFailed, match="only some of the marks"):
            list(RedisReceiver(node, prefix=store.prefix).resources())


@pytest.mark.slow
@pytest.mark.parametrize("steps", [2, 3], ids=["unfinished", "finished"])
def test_slot_that_moves_to_scanned_master_fails_the_listing(cluster, steps):
    with cluster.client() as client:
        store = filled(client)
        by_port = {node.port: node for node in cluster.nodes}
        owners = {name: by_port[client.get_node_from_key(f"{{{name}}}").port] for name in NAMES}
        listing = store.resources()
        scanned = owners[next(listing)]
        moved = next(name for name in NAMES if owners[name] is not scanned)
        slot = key_slot(moved.encode())
        move(cluster, slot, owners[moved], scanned, steps=steps)
        with pytest.raises(StoreFailed, match="moving slots"):
            list(listing)
        if steps == 2:
            move(cluster, slot, owners[moved], scanned)
        assert sorted(store.resources()) == NAMES
