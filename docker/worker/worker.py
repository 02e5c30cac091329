"""Playground worker that appends lines to reports in Redis and PostgreSQL and prints each outcome.

Environment variables: ZOOKEEPER, REDIS, POSTGRES (optional) and SECONDS (the delay before each write).
"""

import itertools
import os
import random
import socket
import time
from pathlib import Path

import redis
from kazoo.security import OPEN_ACL_UNSAFE
from opentelemetry import metrics
from opentelemetry.exporter.prometheus import PrometheusMetricReader
from opentelemetry.sdk.metrics import MeterProvider
from prometheus_client import start_http_server

import zkfence
from zkfence import FencedLock, telemetry
from zkfence_receivers import PostgresReceiver, Receiver, RedisReceiver, StaleToken

NAME = socket.gethostname()
SECONDS = float(os.environ.get("SECONDS", "1"))


def add_line(lock: FencedLock, store: Receiver, number: int) -> None:
    with lock.acquire(timeout=10.0) as grant:
        report = store.claim("report", grant)
        text = report.read() or b""
        # Simulate a delayed request. A plain report.write(…) would detect a lost lock on the client, but a request that
        # is already in flight can only be rejected by the store.
        stamp = grant.stamp("report")
        time.sleep(SECONDS)
        store.apply_stamped("report", text + f"{NAME} {number}\n".encode(), stamp)
        print(f"{lock.name}: line {number} with token {grant.token.dotted}")


def main() -> None:
    metrics.set_meter_provider(MeterProvider([PrometheusMetricReader()]))
    start_http_server(9464)
    telemetry.start()
    with (
        zkfence.exit_on_signals(),
        redis.Redis.from_url(os.environ["REDIS"], socket_timeout=5.0) as client,
        zkfence.connect(os.environ["ZOOKEEPER"], session_timeout=5.0, connect_timeout=60.0) as zk,
        RedisReceiver(client) as in_redis,
        PostgresReceiver(os.environ.get("POSTGRES", "")) as in_postgres,
    ):
        places: list[tuple[FencedLock, Receiver]] = [
            # open ACL, so that any client can use the playground
            (FencedLock(zk, "in-redis", acl=OPEN_ACL_UNSAFE), in_redis),
        ]
        if "POSTGRES" in os.environ:
            in_postgres.migrate()
            places.append((FencedLock(zk, "in-postgres", acl=OPEN_ACL_UNSAFE), in_postgres))
        for number in itertools.count(1):
            Path("/tmp/alive").touch()
            lock, store = random.choice(places)
            try:
                add_line(lock, store, number)
            except StaleToken as refusal:
                print(f"{lock.name}: line {number} REFUSED: {refusal}")
            except Exception as error:
                if not zkfence.can_retry(error, idempotent=True):  # this line is never repeated
                    raise
                print(f"{lock.name}: line {number} not written: {type(error).__name__}: {error}")


if __name__ == "__main__":
    main()
