"""A smaller version of the docker/ playground: ZooKeeper, Redis, Prometheus and three workers appending to a report."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Callable
from typing import TYPE_CHECKING

import redis
from kazoo.security import OPEN_ACL_UNSAFE

from tests.tools.waiting import eventually
from zkfence import FencedLock, Token
from zkfence_receivers import Mark, RedisReceiver
from zkfence_receivers.testing._server import free_ports

from .containers import Cluster
from .ensemble import TIMEOUT, Ensemble

if TYPE_CHECKING:
    from docker.models.containers import Container

ADDED = re.compile(r"in-redis: line (\d+) with token (\d+)\.(\d+)")


class Playground:
    """The playground's containers, with a lock and a receiver for the test to use."""

    def __init__(self, cluster: Cluster, image: Callable[[str], str]) -> None:
        port, self._metrics_port = free_ports(2)
        self._client = Ensemble(cluster, image("zookeeper"), size=1).connect()
        self._redis = redis.Redis(port=port, socket_timeout=5.0)
        self.lock = FencedLock(self._client, "in-redis", acl=OPEN_ACL_UNSAFE)
        self.store = RedisReceiver(self._redis)
        self.redis = cluster.run(image("redis"), "redis", port=(6379, port))
        cluster.run(image("prometheus"), "prometheus", port=(9090, self._metrics_port))
        environment = {"ZOOKEEPER": "zk1:2181", "REDIS": "redis://redis", "SECONDS": "0.5"}
        self.workers = {
            name: cluster.run(image("worker"), name, environment=environment)
            for name in (f"zkfence-worker-{number}" for number in (1, 2, 3))  # Prometheus scrapes these names
        }

    def close(self) -> None:
        self._redis.close()
        self._client.stop()
        self._client.close()

    def mark(self) -> Mark:
        """Wait until a worker has claimed the report, and return its mark."""
        eventually(lambda: self.store.mark("report") is not None, "somebody has claimed", within=TIMEOUT, every=0.1)
        mark = self.store.mark("report")
        assert mark is not None
        return mark

    def wait_for_line(self, after: Token) -> None:
        """Wait until a holder with a token above ``after`` has written to the report."""
        eventually(lambda: (self.mark().written or 0) > after, "a later holder writes", within=TIMEOUT, every=0.1)

    def alerts(self) -> set[str]:
        """Return the names of the active Prometheus alerts."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self._metrics_port}/api/v1/alerts") as response:
            return {alert["labels"]["alertname"] for alert in json.load(response)["data"]["alerts"]}

    def check_report(self) -> None:
        """Assert that the report contains every acknowledged line, in token order."""
        added = {
            (int(epoch), int(sequence)): f"{name} {number}"
            for name, worker in self.workers.items()
            for number, epoch, sequence in ADDED.findall(log(worker))
        }
        report = self._redis.get("zkfence:{report}:data").decode().splitlines()
        assert [line for line in report if line in added.values()] == [added[token] for token in sorted(added)]


def log(worker: Container) -> str:
    """Return the container's stdout."""
    return worker.logs(stderr=False).decode()
