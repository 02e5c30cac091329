"""Tests that kill and pause etcd lock holders, and verify that late writes are rejected and no update is lost."""

import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from zkfence.etcd import EtcdClient, EtcdLock
from zkfence.testing import LocalEtcd, LocalRedis
from zkfence.verify import Operation, check, read_history
from zkfence_receivers import RedisReceiver
from zkfence_receivers.testing._signals import freeze, thaw

from ..tools.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

WORKER = Path(__file__).with_name("tools") / "appending_process.py"
RESOURCE = "report"


class WorkerPool:
    """A pool of worker processes, with methods to kill or pause the current lock holder."""

    def __init__(self, etcd: EtcdClient, endpoint: str, store: LocalRedis, history: Path) -> None:
        self._command = [sys.executable, str(WORKER), endpoint, store.url, str(history)]
        self._workers: dict[int, subprocess.Popen[bytes]] = {}
        self._lock = EtcdLock(etcd, RESOURCE)
        self._store = RedisReceiver(store.client())

    def spawn(self) -> None:
        worker = subprocess.Popen(self._command)
        self._workers[worker.pid] = worker

    def kill_holder(self) -> None:
        worker = self._workers.pop(self._holder())
        worker.kill()
        worker.wait()
        self.spawn()

    def pause_holder(self) -> None:
        """Pause the lock holder until another worker has claimed the resource."""
        pid = self._holder()
        freeze(pid)
        before = self._last_token()
        eventually(lambda: self._last_token() > before, "another worker has taken over")
        thaw(pid)

    def _holder(self) -> int:
        """Wait for a live holder and return its pid. A killed worker holds the lock until its lease expires."""
        while True:
            for first in self._lock.contenders()[:1]:
                if first.pid in self._workers:
                    return first.pid
            time.sleep(0.01)

    def _last_token(self) -> int:
        mark = self._store.mark(RESOURCE)
        return 0 if mark is None else mark.token

    def shutdown(self) -> None:
        for worker in self._workers.values():
            worker.terminate()
        for worker in self._workers.values():
            assert worker.wait(60) in (0, -signal.SIGTERM)  # the newest worker may not have installed its handler yet


@contextmanager
def worker_pool(server: LocalEtcd, store: LocalRedis, history: Path, size: int) -> Iterator[WorkerPool]:
    with server.client() as etcd:
        workers = WorkerPool(etcd, server.endpoint, store, history)
        for _ in range(size):
            workers.spawn()
        yield workers
        workers.shutdown()


def stale_writes(history: Path) -> list[Operation]:
    """Return the writes that the store rejected as stale."""
    operations = read_history(history).operations
    return [each for each in operations if (each.action, each.error) == ("write", "StaleToken")]


def test_late_write_of_paused_holder_is_rejected(
    zkfence_etcd: LocalEtcd, zkfence_redis: LocalRedis, tmp_path: Path
) -> None:
    with worker_pool(zkfence_etcd, zkfence_redis, tmp_path, 2) as workers:
        workers.kill_holder()
        eventually(lambda: workers.pause_holder() or stale_writes(tmp_path), "one was paused between read and write")
    assert check(read_history(tmp_path)).violations == []


STUCK_WORKER = """
import sys, threading, time, zkfence.etcd, zkfence._signals
zkfence._signals._SERVER_TIMEOUT = zkfence._signals._CLOSE_TIMEOUT = 60  # for a busy machine
lock = zkfence.etcd.EtcdLock(zkfence.etcd.EtcdClient(sys.argv[1]), "stuck", ttl=600)
with zkfence.exit_on_signals(grace=0):
    for _ in range(2):
        threading.Thread(target=lambda: (lock.acquire(), time.sleep(600))).start()
    while True:  # a signal that arrives just before a sleep is handled only after it
        time.sleep(0.2)
"""


def test_grace_period_expiry_removes_holders_and_waiters(zkfence_etcd: LocalEtcd) -> None:
    command = [sys.executable, "-c", STUCK_WORKER, zkfence_etcd.endpoint]
    with zkfence_etcd.client() as etcd, subprocess.Popen(command) as worker:
        lock = EtcdLock(etcd, "stuck")
        try:
            eventually(lambda: len(lock.contenders()) == 2, "one thread holds and one waits")
            worker.terminate()
            eventually(lambda: not lock.contenders(), "the lock is free")
            assert worker.wait(TIMEOUT) == 143
        finally:
            worker.kill()


@pytest.mark.long
def test_eight_workers_stay_consistent_under_random_faults(
    zkfence_etcd: LocalEtcd, zkfence_redis: LocalRedis, tmp_path: Path
) -> None:
    end, pauses, kills = time.monotonic() + 60, 0, 0
    with worker_pool(zkfence_etcd, zkfence_redis, tmp_path, 8) as workers:
        while time.monotonic() < end:
            if random.random() < 0.5:
                workers.pause_holder()
                pauses += 1
            else:
                workers.kill_holder()
                kills += 1
            time.sleep(random.uniform(0, 1))
    report = check(read_history(tmp_path))
    print(f"{pauses} pauses, {kills} kills, {len(stale_writes(tmp_path))} late writes refused", dict(report.counts))
    assert report.violations == []
    assert stale_writes(tmp_path)
