"""Measurement of the fenced or unfenced side of a store, for one scenario and round."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from .._common._worker_process import WorkerProcess
from ._flush_counter import FlushCounter
from ._pair import Location, Pair, Side
from ._row import Row

_RESPONSE_TIMEOUT: Final = 60.0  # seconds allowed for a response beyond the measurement duration
_WARM_UP: Final = 0.2


@dataclass(frozen=True, slots=True)
class Cell:
    """One measurement. ``cpu`` is client CPU time in seconds. ``flushes`` counts disk flushes, if available."""

    writes: int
    seconds: float
    cpu: float
    flushes: int | None

    @property
    def rate(self) -> float:
        return self.writes / self.seconds

    @property
    def cpu_per_write(self) -> float | None:
        return self.cpu / self.writes if self.writes else None

    @property
    def flushes_per_write(self) -> float | None:
        return self.flushes / self.writes if self.flushes is not None and self.writes else None

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


class Clients:
    """The client processes for the fenced or unfenced side of a scenario. They are reused across measurements."""

    def __init__(self, pair: Pair, side: Side, location: Location, row: Row, logs: Path) -> None:
        self._row = row
        self._stack = ExitStack()
        self._workers = [
            self._stack.enter_context(WorkerProcess(command, logs / f"{log}.log"))
            for command, log in (_command(pair, side, location, row, number) for number in range(row.clients))
        ]
        self._threads = self._stack.enter_context(ThreadPoolExecutor(row.clients))

    def __enter__(self) -> Clients:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def warm_up(self) -> None:
        self._write(_WARM_UP)

    def measure(self, seconds: float, flushes: FlushCounter) -> Cell:
        """Write for ``seconds`` and return the measurement. Raise `WorkerFailed` if a client fails."""
        before = flushes.now()
        responses = self._write(seconds)
        after = flushes.now()
        return Cell(
            writes=sum(client["writes"] for client in responses),
            seconds=max(client["seconds"] for client in responses),
            cpu=sum(client["cpu"] for client in responses),
            flushes=None if before is None or after is None else after - before,
        )

    def _write(self, seconds: float) -> Sequence[dict[str, Any]]:
        pending = [
            self._threads.submit(worker.request, f"run {seconds} {self._row.size}", timeout=seconds + _RESPONSE_TIMEOUT)
            for worker in self._workers
        ]
        return [future.result() for future in pending]


def _command(pair: Pair, side: Side, location: Location, row: Row, number: int) -> tuple[list[str], str]:
    resource = f"{row.name}" if row.shared else f"{row.name}-{number}"
    kind, clients = type(pair), "shared" if row.shared else "own"
    arguments = [kind.__module__, kind.__name__, side.value, json.dumps(location), resource, clients]
    return [
        sys.executable,
        "-m",
        "benchmarks._receivers._worker",
        *arguments,
    ], f"{pair.name}-{side}-{row.name}-{number}"
