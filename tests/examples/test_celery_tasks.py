"""Tests for examples/celery_tasks.py, using a Celery worker with two processes."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from celery import Celery

import zkfence
from zkfence_receivers import RedisReceiver

from ..tools.pages import ROOT
from ..tools.waiting import TIMEOUT, eventually
from .tools.takeover import break_current_lock

CELERY = Path(sysconfig.get_path("scripts")) / "celery"
WORKER = [CELERY, "-A", "celery_tasks", "worker", "--concurrency=2", "--without-gossip", "--without-mingle", "-lINFO"]


@pytest.fixture
def worker(zookeeper: str, redis_server: str, tmp_path: Path) -> Iterator[subprocess.Popen[bytes]]:
    environment = {**os.environ, "ZKFENCE_ZK": zookeeper, "REDIS_URL": f"redis://{redis_server}"}
    with (tmp_path / "log").open("wb") as log:
        worker = subprocess.Popen(
            WORKER, cwd=ROOT / "examples", env=environment, stdout=log, stderr=log, start_new_session=True
        )
    yield worker
    with contextlib.suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


def test_stale_duplicate_task_is_rejected(
    worker: subprocess.Popen[bytes], zk: zkfence.Client, redis_server: str, tmp_path: Path
) -> None:
    slow, quick, log = tmp_path / "slow", tmp_path / "quick", tmp_path / "log"
    os.mkfifo(slow)  # reading the FIFO blocks until the test writes to it
    quick.write_text("new")
    url = f"redis://{redis_server}"
    with Celery(broker=url) as broker, redis.Redis.from_url(url) as client, RedisReceiver(client) as store:
        broker.send_task("celery_tasks.import_catalog", [str(slow)])
        eventually(lambda: store.mark("catalog"), "the first one at work")
        break_current_lock(zk, "catalog")
        broker.send_task("celery_tasks.import_catalog", [str(quick)])
        eventually(lambda: store.size("catalog"), "what the second one writes")
        slow.write_text("old")
        eventually(lambda: "raised expected: " in log.read_text(), "the first one's end")

        with zkfence.FencedLock(zk, "catalog") as grant:
            parts = store.claim("catalog", grant).key("parts")
            for part in "abcd":
                broker.send_task("celery_tasks.import_part", [grant.delegate().to_json(), part, str(quick)])
            eventually(lambda: client.hlen(parts) == 4, "the delegates' parts")

        worker.terminate()
        assert worker.wait(TIMEOUT) == 0, log.read_text()
        with zkfence.FencedLock(zk, "catalog").acquire(timeout=0) as grant:
            assert store.claim("catalog", grant).read() == b"new"
