"""Drills of docs/redis.md: preparing a Redis that already has another application's data."""

import os
import resource
import shutil
from pathlib import Path

import pytest

from tests.receivers.redis.tools.documented import WORKER
from tests.receivers.redis.tools.wire import valkey
from tests.tools.waiting import eventually
from zkfence_receivers import RedisReceiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis

from .tools.procedures import Operator, code, commands

SECTION = "Turning on the append-only file"
BACK_UP, TURN_ON, WAIT, SAVE = commands("redis.md", SECTION)
SNAPSHOTS_ONLY = {"appendonly": "no", "appendfsync": "everysec", "save": "3600 1", "repl-diskless-sync-delay": 0}
ORDERS = {f"order:{number}": str(number) for number in range(20_000)}


class Site:
    """A server with Redis's default persistence, and an operator's shell."""

    def __init__(self, cleanup, executable, **config):
        self.server = server = cleanup.enter_context(LocalRedis(executable=executable, config=SNAPSHOTS_ONLY | config))
        self.client = cleanup.enter_context(server.client(decode_responses=True))
        self.backup = Path.cwd() / str(server.port)
        self.backup.mkdir()
        addresses = {
            "/backup": str(self.backup),
            "/var/lib/redis": str(server.folder),
            "redis://new.example": server.url,
        }
        addresses |= dict.fromkeys(["-h redis.example", "-h new.example"], f"-h {server.host} -p {server.port}")
        addresses["sleep 1"] = "sleep 0.1"
        if executable:
            addresses["redis-check-rdb"] = executable.removesuffix("server") + "check-rdb"
        self.run = Operator(addresses).run

    def configure(self, setting):
        with (self.server.folder / "redis.conf").open("a") as file:
            file.write(f"{setting}\n")

    def crash_and_restart(self):
        """Restart without a snapshot, so that only the append-only file can supply the keys."""
        self.server.kill()
        (self.server.folder / "dump.rdb").unlink(missing_ok=True)
        self.server.restart()

    def has_orders(self):
        return self.client.mget(list(ORDERS)) == list(ORDERS.values())


@pytest.fixture(params=["redis", "valkey"])
def executable(request):
    return valkey() if request.param == "valkey" else os.environ.get("ZKFENCE_REDIS_SERVER")


@pytest.fixture
def master(cleanup, executable):
    site = Site(cleanup, executable)
    site.client.mset(ORDERS)
    return site


def test_master_and_replica_keep_every_key_through_restart(cleanup, executable, master):
    replica = Site(cleanup, executable, replicaof=f"{master.server.host} {master.server.port}")

    def wait_for_replica():
        eventually(lambda: replica.client.info()["master_link_status"] == "up", "the replica is synchronized")

    wait_for_replica()
    check = f"zkfence receiver check {master.server.url}"
    assert SECTION in " ".join(master.run(check, status=1).split())

    for site in (replica, master):
        for command in (BACK_UP, TURN_ON, WAIT, SAVE):
            site.run(command)
            master.client.incr("visits")

    master.server.kill()  # the replica must load its own file, not the master's data
    replica.crash_and_restart()
    assert replica.has_orders()
    master.crash_and_restart()
    wait_for_replica()
    for site in (replica, master):
        assert site.has_orders()
        assert site.client.get("visits") == "8"
        [backup] = site.backup.iterdir()
        assert b"order:19999" in backup.read_bytes()
    master.run(check)


@pytest.mark.parametrize("rewrite", ["not started", "running", "failed"])
def test_wait_continues_until_rewrite_has_succeeded(master, rewrite):
    if rewrite == "running":
        master.client.config_set("rdb-key-save-delay", 100_000)  # microseconds per key
        master.run(TURN_ON)
    elif rewrite == "failed":
        pid = master.client.info()["process_id"]
        resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (100_000, 100_000))  # stands in for a full disk
        master.run(TURN_ON)
        eventually(lambda: master.client.info()["aof_rewrites_consecutive_failures"] >= 3, "Redis delays its retries")

    master.run(WAIT.replace("sleep 1", "exit 7"), status=7)


def test_server_that_restarted_empty_is_recovered_from_its_snapshot(master):
    install, turn_on, _, finish = commands("backups.md", "Restoring Redis")
    master.configure("appendonly yes\nappendfsync always")
    master.server.stop()
    master.server.restart()
    assert master.client.dbsize() == 0

    shutil.copy(master.server.folder / "dump.rdb", master.backup)
    master.server.stop()
    assert f"{len(ORDERS)} keys read" in master.run(install)
    master.configure("appendonly no")
    master.server.restart()
    for command in (turn_on, WAIT, finish):
        master.run(command)

    master.crash_and_restart()
    assert master.has_orders()


@pytest.mark.parametrize("with_aclfile", [False, True])
def test_saved_user_works_after_restart_without_library(executable, tmp_path, with_aclfile):
    (users := tmp_path / "users.acl").touch()
    with LocalRedis(executable=executable, config={"aclfile": str(users)} if with_aclfile else {}) as server:
        with server.client() as admin:
            exec(code("redis.md", "ACL permissions", "python"), {"client": admin})
        server.kill()
        server.restart()

        with server.client(**WORKER) as client:
            report = RedisReceiver(client).claim("report", Grant(7))
            report.write(b"a report")
            assert report.read() == b"a report"
            assert not client.function_list()
