"""A master with replicas needs ``replicas=``, because a failover loses the writes that did not wait for them."""

import asyncio
import json
import subprocess
from contextlib import contextmanager

import pytest
import redis.asyncio
from typer.testing import CliRunner

from tests.cli.tools.receiver_command import run
from tests.tools.waiting import eventually
from zkfence.cli._app import app
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import RedisReceiver, UnsafeStore, UnverifiedStore, aio
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis, LocalRedisSentinel


@pytest.fixture(scope="module", autouse=True)
def client(server):
    with LocalRedis(config={"replicaof": f"{server.host} {server.port}"}), server.client() as client:
        eventually(lambda: client.info("replication")["connected_slaves"] == 1, "the replica is connected")
        yield client


def test_receiver_without_replicas_argument_reads_but_changes_nothing(client):
    RedisReceiver(client, replicas=0).claim("report", stamp(7)).write(b"data")
    store = RedisReceiver(client)
    for attempt in (store.check, lambda: store.claim("report", stamp(8))):
        with pytest.raises(UnsafeStore, match=r"Set replicas=1 .* set replicas=0"):
            attempt()
        assert store.snapshot("report").open("rb").read() == b"data"
    assert store.mark("report").token == 7


def test_async_receiver_is_refused(server):
    async def work():
        async with redis.asyncio.Redis.from_url(server.url) as client:
            await aio.RedisReceiver(client).claim("r", stamp(7))

    with pytest.raises(UnsafeStore, match="replicas=1"):
        asyncio.run(work())


@pytest.mark.parametrize("options", [{"replicas": 1}, {"replicas": 0}, {"durability": "asserted"}])
def test_no_warning_if_replicas_is_set_or_durability_is_asserted(client, options):
    RedisReceiver(client, **options)._check_settings()


def test_replica_that_is_attached_later_stops_no_running_worker():
    with LocalRedis() as master, master.client() as client:
        store = RedisReceiver(client)
        handle = store.claim("r", stamp(7))
        with LocalRedis(config={"replicaof": f"{master.host} {master.port}"}):
            eventually(lambda: client.info()["connected_slaves"] == 1, "the replica is connected")
            client.connection_pool.disconnect()
            with pytest.warns(UnverifiedStore, match="replicas=1"):
                handle.write(b"data")
            assert store.check() == "verified"  # without a second warning


@pytest.mark.slow
def test_sentinel_client_is_refused_while_its_replica_is_down():
    with LocalRedisSentinel() as watched, watched.client() as client:
        watched.replica.kill()
        eventually(lambda: not client.info()["connected_slaves"], "the replica is gone")
        with pytest.raises(UnsafeStore, match="Sentinel failover"):
            RedisReceiver(client).claim("r", stamp(7))
        RedisReceiver(client, replicas=0).claim("r", stamp(7)).write(b"data")


def test_both_check_commands_fail_until_the_risk_is_accepted(server):
    refused, accepted = (run("check", server.url + query, "--json") for query in ("", "?replicas=0"))
    assert (refused.status, accepted.status) == (1, 0)
    for result, kind in ((refused, "problems"), (accepted, "warnings")):
        report = json.loads(result.stdout)
        [message] = report["problems"] + report["warnings"]
        assert "replicas=1" in message
        assert report[kind] == [message]
    with MemoryZooKeeper() as zookeeper:
        result = CliRunner().invoke(app, ["check", "--zk", zookeeper.hosts, server.url])
    assert (result.exit_code, "replicas=1" in result.output) == (1, True)


@contextmanager
def running_backup(master):
    command = ["redis-cli", "-p", str(master.port), "--rdb", "-"]
    with master.client() as client:
        before = client.info()["connected_slaves"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as backup:
            try:
                eventually(lambda: f"slave{before}" in client.info(), "the backup has started")
                yield
            finally:
                backup.kill()


@pytest.fixture
def master():
    """A server during a backup. It postpones the snapshot, so every sync stays unfinished."""
    config = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": 600}
    with LocalRedis(config=config) as master, running_backup(master):
        yield master


@pytest.mark.slow
@pytest.mark.filterwarnings("error")
def test_backup_does_not_count_as_a_replica(master):
    with master.client() as client:
        RedisReceiver(client).claim("r", stamp(7)).write(b"data")
    assert "is durable and accepts claims" in run("check", master.url).stdout
    with MemoryZooKeeper() as zookeeper:
        output = CliRunner().invoke(app, ["check", "--zk", zookeeper.hosts, master.url]).output
    assert str(master.port) in output
    assert "replicas=" not in output


@pytest.mark.slow
def test_replica_counts_during_its_first_sync(master):
    with LocalRedis(config={"replicaof": f"{master.host} {master.port}"}), master.client() as client:
        eventually(lambda: client.info()["connected_slaves"] == 2, "the replica waits for the snapshot")
        with pytest.raises(UnsafeStore, match="replicas=1"):
            RedisReceiver(client).check()


@pytest.mark.slow
def test_only_the_replica_counts_between_two_backups(master):
    with LocalRedis(config={"replicaof": f"{master.host} {master.port}"}), master.client() as client:
        eventually(lambda: client.info()["connected_slaves"] == 2, "the replica waits for the snapshot")
        with running_backup(master), pytest.raises(UnsafeStore, match="replicas=1"):
            RedisReceiver(client).check()


@pytest.mark.slow
def test_online_replica_without_a_tcp_port_counts():
    with (
        LocalRedis(config={"repl-diskless-sync-delay": 0}) as master,
        LocalRedis() as replica,
        master.client() as client,
        replica.client() as admin,
    ):
        admin.config_set("port", 0)  # the open connection stays usable
        admin.replicaof(master.host, master.port)
        eventually(lambda: client.info().get("slave0", {}).get("state") == "online", "the replica is online")
        assert client.info()["slave0"]["port"] == 0
        with pytest.raises(UnsafeStore, match="replicas=1"):
            RedisReceiver(client).check()
