"""Tests for examples/celery_tasks.py, using a Celery worker with two processes."""

from pathlib import Path

import redis
from celery import Celery

import zkfence
from zkfence_receivers import RedisReceiver

from ..tools.pages import ROOT
from ..tools.programs import Program
from ..tools.waiting import eventually

WORKER = "-m celery -A celery_tasks worker --concurrency=2 --without-gossip --without-mingle -lINFO"


def test_only_tasks_of_the_current_holder_write(zk: zkfence.Client, redis_server: str, tmp_path: Path) -> None:
    feed, url = tmp_path / "feed", f"redis://{redis_server}"
    feed.write_text("new")
    with zkfence.FencedLock(zk, "catalog") as earlier:
        stale = earlier.delegate().to_json()

    with (
        Program(WORKER.split(), ROOT / "examples", {"REDIS_URL": url}, tmp_path / "log") as worker,
        Celery(broker=url) as broker,
        redis.Redis.from_url(url) as client,
        RedisReceiver(client) as store,
        zkfence.FencedLock(zk, "catalog") as grant,
    ):
        parts = store.claim("catalog", grant).key("parts")
        broker.send_task("celery_tasks.import_part", [stale, "stale", str(feed)])
        for part in "abcd":
            broker.send_task("celery_tasks.import_part", [grant.delegate().to_json(), part, str(feed)])

        worker.wait_for("raised expected: StaleToken")
        eventually(lambda: set(client.hkeys(parts)) == {b"a", b"b", b"c", b"d"}, "the delegates' parts")
