"""A drill of redis.md: planned failovers and a rolling restart of a Redis Cluster, with busy and idle workers."""

import asyncio
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest
import redis.asyncio
from redis.cluster import RedisCluster

import zkfence
import zkfence.aio
from tests.tools.waiting import TIMEOUT, eventually, time_limit
from zkfence_receivers import OutcomeUnknown, RedisReceiver, RetryableError, aio
from zkfence_receivers.conformance import stamp

from .tools.replicated_cluster import replicated_cluster

pytestmark = pytest.mark.slow

RESOURCES = ["b", "c", "a"]  # one in each shard, in order
RECOVERY = 10.0  # seconds


@pytest.fixture
def shards():
    with replicated_cluster() as shards:
        yield shards


@pytest.fixture
def cleanup(shards):
    with ExitStack() as stack:
        yield stack


class Worker:
    """Appends job names to a resource's list, and records the jobs that were acknowledged or may have been applied."""

    def __init__(self, cleanup, node, zk, namespace):
        self.zk, self.namespace = zk, namespace
        self.acknowledged, self.unknown = [], []
        self.connect(cleanup, {"host": node.host, "port": node.port, "socket_timeout": TIMEOUT})

    def connect(self, cleanup, options):
        self.store = RedisReceiver(cleanup.enter_context(RedisCluster(**options)), replicas=0)

    def append(self, resource, job):
        with zkfence.FencedLock(self.zk, resource, namespace=self.namespace) as grant:
            handle = self.store.claim(resource, grant)
            with handle.pipeline() as pipe:
                pipe.rpush(handle.key("jobs"), job)

    def attempt(self, resource):
        job = uuid.uuid4().hex
        try:
            self.append(resource, job)
        except RetryableError:
            return False
        except OutcomeUnknown:
            self.unknown.append(job)
            return False
        self.acknowledged.append(job)
        return True

    def use_every_shard(self):
        for resource in RESOURCES:
            eventually(lambda resource=resource: self.attempt(resource), f"the worker writes to {resource}")


class AsyncWorker(Worker):
    def connect(self, cleanup, options):
        self.loop = asyncio.new_event_loop()
        cleanup.callback(self.loop.close)
        client = redis.asyncio.RedisCluster(**options)
        cleanup.callback(lambda: self.loop.run_until_complete(client.aclose()))
        self.store = aio.RedisReceiver(client, replicas=0)

    def append(self, resource, job):
        async def run():
            async with zkfence.aio.FencedLock(self.zk, resource, namespace=self.namespace) as grant:
                handle = await self.store.claim(resource, grant)
                async with handle.pipeline() as pipe:
                    pipe.rpush(handle.key("jobs"), job)

        self.loop.run_until_complete(run())


def test_workers_follow_failovers_and_rolling_restart(shards, cleanup, zkfence_ensemble, zkfence_namespace):
    zk = cleanup.enter_context(zkfence.connect(zkfence_ensemble.hosts, session_timeout=30))
    workers, stop = [], threading.Event()

    def start_workers():
        pair = [kind(cleanup, shards[0].master, zk, zkfence_namespace) for kind in (Worker, AsyncWorker)]
        for worker in pair:
            worker.use_every_shard()
        workers.extend(pair)
        return pair

    def keep_busy(worker):
        while not stop.wait(0.01):
            for resource in RESOURCES:
                worker.attempt(resource)

    def expect_recovery(idle):
        with time_limit(RECOVERY):
            before = [len(worker.acknowledged) for worker in busy]
            for worker in idle:
                worker.use_every_shard()
            eventually(
                lambda: all(len(each.acknowledged) > count + 6 for each, count in zip(busy, before, strict=True)),
                "the busy workers write",
            )

    busy, idle_throughout = start_workers(), start_workers()
    with ThreadPoolExecutor() as pool:
        running = [pool.submit(keep_busy, worker) for worker in busy]
        try:
            idle = start_workers()
            shards[0].fail_over()  # the connections to the old master stay open
            expect_recovery(idle)
            for shard in shards:
                shard.restart_replica()
                idle = start_workers()
                shard.fail_over()
                shard.restart_replica()
                expect_recovery(idle)
            expect_recovery(idle_throughout)
        finally:
            stop.set()
    for each in running:
        each.result()

    with RedisCluster(shards[0].master.host, shards[0].master.port, decode_responses=True) as client:
        keys = [f"zkfence:{{{resource}}}:key:jobs" for resource in RESOURCES]
        assert [client.get_node_from_key(key).port for key in keys] == [shard.master.port for shard in shards]
        stored = Counter(job for key in keys for job in client.lrange(key, 0, -1))
    stored -= Counter(job for worker in workers for job in worker.unknown)
    assert stored == Counter(job for worker in workers for job in worker.acknowledged)


def test_checks_and_delegates_find_new_master(shards, cleanup):
    """A check visits every master, and a delegate's change is never sent twice, so neither is retried like a claim."""
    shard = shards[0]
    checking, writing = (
        RedisReceiver(cleanup.enter_context(RedisCluster(shard.master.host, shard.master.port)), replicas=0)
        for _ in range(2)
    )
    delegate = writing.claim(RESOURCES[0], stamp(7, None))
    assert checking.check() == "verified"
    shard.fail_over()
    shard.replica.stop()

    def writes():
        with suppress(RetryableError, OutcomeUnknown):
            return delegate.write(b"data") is None

    with time_limit(RECOVERY):
        eventually(writes, "the delegate reaches the new master")
    shard.replica.restart()
    shard.wait_until_synced()
    assert checking.check() == "verified"
