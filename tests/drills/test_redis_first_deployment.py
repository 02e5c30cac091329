"""Drills of docs/runbooks/redis-enable-aof.md: preparing a Redis that already has another application's data."""

import os
import resource
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis

from tests.receivers.redis.tools.documented import WORKER, make_worker
from tests.tools.waiting import eventually
from zkfence_receivers import RedisReceiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis

from .tools.procedures import code_blocks, inline_code
from .tools.redis_steps import AOF_SECTION, BACK_UP, REQUIRED_SETTINGS, TURN_ON, WAIT, configure, shell_for, turn_on_aof

SNAPSHOTS_ONLY = {"appendonly": "no", "appendfsync": "everysec", "save": "3600 1", "repl-diskless-sync-delay": 0}
ORDERS = {f"order:{number}": str(number) for number in range(20_000)}


class Site:
    """A server with Redis's default persistence, and an operator's shell."""

    def __init__(self, cleanup, executable, **config):
        self.server = server = cleanup.enter_context(LocalRedis(executable=executable, config=SNAPSHOTS_ONLY | config))
        self.client = cleanup.enter_context(server.client(decode_responses=True))
        self.backup = Path.cwd() / str(server.port)
        self.backup.mkdir()
        self.run = shell_for(server, executable, self.backup)

    def crash_and_restart(self):
        """Restart without a snapshot, so that only the append-only file can supply the keys."""
        self.server.kill()
        (self.server.folder / "dump.rdb").unlink(missing_ok=True)
        self.server.restart()

    def has_orders(self):
        return self.client.mget(list(ORDERS)) == list(ORDERS.values())


@contextmanager
def writer(server):
    """Write until the block ends. Yields the acknowledged keys, and the errors."""
    keys, errors, done = [], [], threading.Event()

    def write():
        with redis.from_url(server.url) as client:
            while not done.wait(0.002):
                try:
                    client.set(key := f"visit:{len(keys)}", os.urandom(2000))
                    keys.append(key)
                except redis.RedisError as error:
                    errors.append(error)

    with ThreadPoolExecutor(1) as pool:
        task = pool.submit(write)
        try:
            eventually(lambda: keys, "the writer has started")
            yield keys, errors
        finally:
            done.set()
        task.result()


@pytest.fixture
def small_disk(cleanup, tmp_path):
    """A mount point, a command prefix that enters its private mount namespace, and its path from outside."""
    (disk := tmp_path / "disk").mkdir()
    command = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64m tmpfs "$0" && echo mounted && cat', disk]
    owner = cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    if not owner.stdout.readline():
        pytest.skip("NOT TESTED HERE: only root can mount a file system")
    return disk, f"nsenter --mount --target {owner.pid}", Path(f"/proc/{owner.pid}/root{disk}")


@pytest.fixture
def master(cleanup, executable, tmp_path):
    # After CONFIG REWRITE, a server with an included user would not restart.
    (users := tmp_path / "users.conf").write_text("user shop on >secret ~order:* +get\n")
    site = Site(cleanup, executable, include=str(users))
    site.client.mset(ORDERS)
    return site


def test_master_and_replica_keep_every_key_through_restart(cleanup, executable, master):
    replica = Site(cleanup, executable, replicaof=f"{master.server.host} {master.server.port}")

    def wait_for_replica():
        eventually(lambda: replica.client.info()["master_link_status"] == "up", "the replica is synchronized")

    wait_for_replica()
    check = f"zkfence receiver check {master.server.url}?replicas=0"
    advice = " ".join(master.run(check, status=1).split())

    with writer(master.server) as (visits, errors):
        for site in (replica, master):
            site.run(BACK_UP)
            turn_on_aof(site.server, site.run)
    assert not errors

    master.server.kill()  # the replica must load its own file, not the master's data
    replica.crash_and_restart()
    assert replica.has_orders()
    master.crash_and_restart()
    wait_for_replica()
    for site in (replica, master):
        assert site.has_orders()
        assert site.client.exists(*visits) == len(visits)
        [backup] = site.backup.iterdir()
        assert b"order:19999" in backup.read_bytes()
    master.run(check)
    assert AOF_SECTION in advice or "zkfence docs redis-enable-aof" in advice


def test_runbook_repeats_the_required_settings():
    assert REQUIRED_SETTINGS in code_blocks("redis.md", "Server configuration", "text")


def test_full_disk_during_first_rewrite_loses_no_write(cleanup, executable, small_disk, tmp_path):
    disk, enter_namespace, from_outside = small_disk
    (wrapper := tmp_path / "server").write_text(
        f'#!/bin/sh\nexec {enter_namespace} {executable or "redis-server"} "$@"'
    )
    wrapper.chmod(0o755)
    # The procedure must not rely on the default of appendfsync, which the operator may have changed first.
    site = Site(cleanup, str(wrapper), dir=str(disk), appendfsync="always")
    site.client.mset(ORDERS)
    site.client.save()
    site.client.config_set("rdb-key-save-delay", 100_000)  # the writer fills the disk before the rewrite ends
    (ballast := from_outside / "ballast").write_bytes(bytes(shutil.disk_usage(from_outside).free - 100_000))

    with writer(site.server) as (visits, errors):
        site.run(TURN_ON)
        eventually(lambda: errors, "the disk is full")
        assert "No space left" in str(errors[0])
        site.run(WAIT.replace("sleep 1", "exit 7"), status=7)
        (back_out,) = inline_code("redis-enable-aof.md", AOF_SECTION, "CONFIG SET [^`]+")
        site.run(f"redis-cli -h redis.example -e {back_out}")
        before = len(visits)
        eventually(lambda: len(visits) > before, "the server accepts writes again")
        ballast.unlink()
        site.client.config_set("rdb-key-save-delay", 0)
        turn_on_aof(site.server, site.run)

    site.crash_and_restart()
    assert site.has_orders()
    assert site.client.exists(*visits) == len(visits)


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
    _, install, check = code_blocks("backup-redis.md", "Backing up and restoring Redis")
    configure(master.server, REQUIRED_SETTINGS)
    master.server.stop()
    master.server.restart()
    assert master.client.dbsize() == 0

    shutil.copy(master.server.folder / "dump.rdb", master.backup)
    master.server.stop()
    assert f"{len(ORDERS)} keys read" in master.run(install)
    configure(master.server, "appendonly no")
    master.server.restart()
    turn_on_aof(master.server, master.run)
    master.run(check)

    master.crash_and_restart()
    assert master.has_orders()


@pytest.mark.parametrize("with_aclfile", [False, True])
def test_saved_user_works_after_restart_without_library(executable, tmp_path, with_aclfile):
    (users := tmp_path / "users.acl").touch()
    with LocalRedis(executable=executable, config={"aclfile": str(users)} if with_aclfile else {}) as server:
        with server.client() as admin:
            make_worker(admin)
            if with_aclfile:
                admin.acl_save()
            else:
                configure(server, *(line for line in admin.acl_list() if line.startswith("user worker ")))
        server.kill()
        server.restart()

        with server.client(**WORKER) as client:
            report = RedisReceiver(client).claim("report", Grant(7))
            report.write(b"a report")
            assert report.read() == b"a report"
            assert not client.function_list()
