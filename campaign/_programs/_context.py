"""The context passed to each workload: addresses, a lock, a journal and a breakpoint."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import zkfence
from zkfence_receivers import FileReceiver, MySQLReceiver, PostgresReceiver

from .._breakpoint import Breakpoint
from .._worker_options import WorkerOptions
from . import program_of
from ._journal import Journal


@dataclass(frozen=True)
class Context:
    """Per-worker context. It is picklable, so it can be passed to process pool tasks."""

    options: WorkerOptions
    worker: str

    @property
    def program(self) -> str:
        return program_of(self.worker)

    @property
    def journal(self) -> Journal:
        return Journal(Path(self.options.history).parent, self.program)

    def new_job(self) -> str:
        return f"{self.worker}-{uuid.uuid4().hex[:12]}"

    def slow_work(self, token: int, on_stop: Callable[[], None] = lambda: None) -> None:
        """Enter the breakpoint, where a fault may block this worker until the next holder has written."""
        Breakpoint(Path(self.options.folder), self.program).reach(self.worker, str(int(token)), on_stop)

    @contextmanager
    def lock(self, **options: Any) -> Iterator[zkfence.FencedLock]:
        with self.options.connect() as client:
            yield zkfence.FencedLock(client, self.program, **options)

    def files(self) -> FileReceiver:
        """Return a file receiver with a short retention, so that old versions are removed during the run."""
        return FileReceiver(self.options.stores["files"], retention=2.0)

    def postgres(self) -> PostgresReceiver:
        """Return a receiver with short timeouts, so that a worker paused in a transaction is replaced quickly."""
        return PostgresReceiver(self.options.stores["postgres"], idle_timeout=2.0, lock_timeout=5.0)

    def mariadb(self) -> MySQLReceiver:
        return MySQLReceiver(self.options.stores["mariadb"], idle_timeout=2, lock_timeout=5)

    def redis(self) -> redis.Redis:
        """Return a client with retries disabled, because an FCALL without an op number must not be sent twice."""
        return redis.Redis.from_url(self.options.stores["redis"], socket_timeout=5.0, retry=Retry(NoBackoff(), 0))
