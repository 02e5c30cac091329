"""A simulated shop with stores, order-processing workers and background cleanup."""

import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, cast

import zkfence
from zkfence_receivers import PostgresReceiver, RedisReceiver
from zkfence_receivers.testing import LocalPostgres, LocalRedis

from .._common._worker_process import WorkerFailed, WorkerProcess
from .._locks._contender import TEMPORARY
from .._locks._servers import Servers
from ._growth import Sample

# Use the lock benchmark's namespace, so that its locks are measured while the cleanup is running.
_NAMESPACE: Final = f"/bench-{TEMPORARY.name}"
_BATCH: Final = 25  # orders per command
_TIMEOUT: Final = 120.0
_SAMPLE_INTERVAL: Final = 0.2


class Shop:
    def __init__(self, servers: Servers, workers: int, stack: ExitStack) -> None:
        self._servers = servers
        postgres = stack.enter_context(LocalPostgres(config={"autovacuum_naptime": "5s"}))
        redis = stack.enter_context(LocalRedis())
        self._sql = stack.enter_context(postgres.connect(autocommit=True))
        self._redis = stack.enter_context(redis.client())
        self._zk = stack.enter_context(zkfence.connect(servers.hosts))
        database = stack.enter_context(PostgresReceiver(postgres.dsn))
        database.migrate()
        self._sql.execute("CREATE TABLE orders (id integer PRIMARY KEY, state text)")
        database.protect("orders", resource="order-{id}")
        self._stores = database, RedisReceiver(self._redis)
        logs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        command = [sys.executable, "-m", "benchmarks._orders._worker", servers.hosts, _NAMESPACE]
        self._workers = [
            stack.enter_context(WorkerProcess([*command, postgres.dsn, redis.url], logs / str(number)))
            for number in range(workers)
        ]
        self._memory = {worker: worker.request("0 0", timeout=_TIMEOUT)["memory"] for worker in self._workers}

    def mark_sizes(self) -> tuple[int, int]:
        """Process order 0, which creates the namespace. Return its mark's size in bytes in PostgreSQL and in Redis."""
        self._workers[0].request("0 1", timeout=_TIMEOUT)
        row = self._number("SELECT pg_column_size(marks.*) FROM zkfence.marks")
        return row, cast(int, self._redis.memory_usage("zkfence:{order-0}:mark"))

    @contextmanager
    def retiring(self, interval: float) -> Iterator[None]:
        """Retire marks in a background thread. Any failure is raised when the context exits."""
        stop = threading.Event()

        def retire() -> None:
            while not stop.wait(interval):
                for store in self._stores:
                    zkfence.retire_marks(self._zk, store, "order-", namespace=_NAMESPACE, all_upgraded=True)

        with ThreadPoolExecutor(1) as thread:
            running = thread.submit(retire)
            try:
                yield
            finally:
                stop.set()
            running.result()

    def process(self, orders: int, progress: Callable[[int], object]) -> list[Sample]:
        """Process orders 1 to ``orders`` while sampling storage and memory use. Raise `WorkerFailed` on failure."""
        starts, done, stop = iter(range(1, orders + 1, _BATCH)), dict.fromkeys(self._workers, 0), threading.Event()

        def work(worker: WorkerProcess) -> None:
            while not stop.is_set() and (start := next(starts, 0)):
                end = min(start + _BATCH, orders + 1)
                self._memory[worker] = worker.request(f"{start} {end}", timeout=_TIMEOUT)["memory"]
                done[worker] += end - start

        samples = []
        with ThreadPoolExecutor(len(self._workers)) as threads:
            running = [threads.submit(work, worker) for worker in self._workers]
            try:
                while not wait(running, _SAMPLE_INTERVAL, "FIRST_COMPLETED").done:
                    samples.append(Sample(sum(done.values()), self._sizes()))
                    progress(samples[-1].orders)
            finally:
                stop.set()
        for each in running:
            each.result()
        samples.append(Sample(orders, self._sizes()))
        stored = self._number("SELECT count(*) FROM orders") - 1, int(cast(bytes, self._redis.get("orders"))) - 1
        if stored != (orders, orders):
            raise WorkerFailed(f"of {orders} orders, PostgreSQL has {stored[0]} and Redis {stored[1]}")
        return samples

    def _sizes(self) -> dict[str, int]:
        return {
            "ZooKeeper nodes": self._servers.node_count,
            "PostgreSQL marks": self._number("SELECT count(*) FROM zkfence.marks"),
            "Redis keys": cast(int, self._redis.dbsize()),
            "Memory of the largest worker, KiB": max(self._memory.values()),
        }

    def _number(self, query: str) -> int:
        [(number,)] = self._sql.execute(query)
        return int(number)
