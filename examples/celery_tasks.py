"""Celery tasks that never run concurrently and whose stale duplicates cannot write.

The broker redelivers a task when its worker dies or takes too long, but the first worker may only be paused.
"""

import functools
import os
from pathlib import Path

import redis
from celery import Celery
from celery.signals import worker_process_shutdown

import zkfence
from zkfence_receivers import RedisReceiver, StaleToken, Stamp

app = Celery("tasks", broker=os.environ["REDIS_URL"])


@functools.cache  # called after the fork, so each worker process gets separate clients
def connect() -> tuple[zkfence.Client, RedisReceiver]:
    zk = zkfence.connect(os.environ["ZKFENCE_ZK"])
    worker_process_shutdown.connect(lambda **_: zk.stop(), weak=False)  # releases the locks
    return zk, RedisReceiver(redis.Redis.from_url(os.environ["REDIS_URL"]))


@app.task(
    acks_late=True,  # redeliver the task if the worker dies
    reject_on_worker_lost=True,
    time_limit=1800,  # less than the broker's visibility timeout, after which it delivers the task again
    autoretry_for=(zkfence.LockTimeout, zkfence.NotConnected),  # the lock is busy, or ZooKeeper is unreachable
    max_retries=None,
    throws=(zkfence.LockLost, StaleToken),  # expected errors: another worker has taken over
)
def import_catalog(feed: str) -> None:
    zk, store = connect()
    with zkfence.FencedLock(zk, "catalog").acquire(timeout=10.0) as grant:
        catalog = store.claim("catalog", grant)
        catalog.write(Path(feed).read_bytes())


@app.task(acks_late=True, throws=(StaleToken,))  # idempotent, so it may be delivered twice
def import_part(delegate: str, part: str, feed: str) -> None:
    """Write one part under the caller's lock: ``import_part.delay(grant.delegate().to_json(), "toys", feed)``."""
    _, store = connect()
    catalog = store.claim("catalog", Stamp.from_json(delegate))
    with catalog.pipeline() as pipe:
        pipe.hset(catalog.key("parts"), part, Path(feed).read_bytes())
