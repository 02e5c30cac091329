"""Receivers and both check commands warn about replicas that writes do not wait for."""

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
from zkfence_receivers import RedisReceiver, UnverifiedStore, aio
from zkfence_receivers.conformance import stamp
from zkfence_receivers.testing import LocalRedis


@pytest.fixture(scope="module", autouse=True)
def client(server):
    with LocalRedis(config={"replicaof": f"{server.host} {server.port}"}), server.client() as client:
        eventually(lambda: client.info("replication")["connected_slaves"] == 1, "the replica is connected")
        yield client


@pytest.mark.parametrize("first", ["check", "mark", "size"])
def test_receiver_warns_once_on_any_first_call(client, first):
    store = RedisReceiver(client)

    def work():
        getattr(store, first)(*([] if first == "check" else ["r"]))
        store.claim(first, stamp(7))

    with pytest.warns(UnverifiedStore, match="replicas=1"):
        work()
    store.check()


def test_async_receiver_warns(server):
    async def work():
        async with redis.asyncio.Redis.from_url(server.url) as client:
            await aio.RedisReceiver(client).claim("r", stamp(7))

    with pytest.warns(UnverifiedStore, match="replicas=1"):
        asyncio.run(work())


@pytest.mark.parametrize("options", [{"replicas": 1}, {"durability": "asserted"}])
def test_no_warning_if_replicas_is_set_or_durability_is_asserted(client, options):
    RedisReceiver(client, **options)._check_settings()


def test_both_check_commands_warn(server):
    result = run("check", server.url)
    assert result.status == 0
    assert "WARNING" in result.stdout
    assert "is durable and accepts claims" not in result.stdout
    assert "replicas=1" in json.loads(run("check", server.url, "--json").stdout)["warnings"][0]
    with MemoryZooKeeper() as zookeeper:
        output = CliRunner().invoke(app, ["check", "--zk", zookeeper.hosts, server.url]).output
    assert any("replicas=1" in line and "warning" in line.lower() for line in output.splitlines()), output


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
        with pytest.warns(UnverifiedStore, match="replicas=1"):
            RedisReceiver(client).check()


@pytest.mark.slow
def test_only_the_replica_counts_between_two_backups(master):
    with LocalRedis(config={"replicaof": f"{master.host} {master.port}"}), master.client() as client:
        eventually(lambda: client.info()["connected_slaves"] == 2, "the replica waits for the snapshot")
        with running_backup(master), pytest.warns(UnverifiedStore, match="replicas=1"):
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
        with pytest.warns(UnverifiedStore, match="replicas=1"):
            RedisReceiver(client).check()
