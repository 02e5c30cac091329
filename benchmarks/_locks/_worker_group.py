"""The workers of one lock implementation. They start on first use and keep their sessions across scenarios."""

import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from .._common._worker_process import WorkerFailed, WorkerProcess
from . import _curator
from ._contender import CURATOR, Contender
from ._results import Cell
from ._row import Row

SESSION_TIMEOUT: Final = 10.0  # seconds: the default of zkfence and kazoo
_RESPONSE_TIMEOUT: Final = 120.0


class WorkerGroup:
    def __init__(self, contender: Contender, hosts: str, redis_port: int) -> None:
        self._is_one_process = contender is CURATOR
        python = [sys.executable, "-m", "benchmarks._locks._worker", contender.name]
        self._command = (
            _curator.command(hosts, SESSION_TIMEOUT)
            if contender is CURATOR
            else [*python, hosts, str(SESSION_TIMEOUT), str(redis_port)]
        )
        self._logs = tempfile.TemporaryDirectory()  # worker logs, quoted in failure messages
        self._processes: list[WorkerProcess] = []

    def measure(self, row: Row, seconds: float, cycles: int = 1) -> Cell:
        """Run each worker for at least ``seconds`` and ``cycles``. Raise `WorkerFailed` if one fails."""
        count = 1 if self._is_one_process else row.workers
        for number in range(len(self._processes), count):
            self._processes.append(WorkerProcess(self._command, Path(self._logs.name, str(number))))
        command = f"{row.names} {row.use} {seconds} {cycles} {row.workers // count}"
        timeout = seconds + _RESPONSE_TIMEOUT
        try:
            with ThreadPoolExecutor(count) as pool:
                responses = list(pool.map(lambda each: each.request(command, timeout=timeout), self._processes[:count]))
        except WorkerFailed:
            for process in self._processes:
                process.kill()
            raise
        workers = [worker for response in responses for worker in response["workers"]]
        waits = [wait for worker in workers for wait in worker["waits"]]
        elapsed = [worker["seconds"] for worker in workers]
        # A contended lock is busy until its last worker has finished.
        return Cell(len(waits) / (max(elapsed) if row.lanes == 1 else statistics.mean(elapsed)), waits)

    def close(self) -> None:
        for process in self._processes:
            process.close()
        self._logs.cleanup()
