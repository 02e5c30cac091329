"""Benchmark loop that measures fenced and unfenced writes in every scenario, alternating which goes first."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from .._common._worker_process import WorkerFailed
from ._cell import Clients
from ._flush_counter import FlushCounter
from ._pair import Location, Pair, Side
from ._results import Results, Series
from ._row import Row


@dataclass(frozen=True, slots=True)
class Plan:
    rounds: int
    seconds: float
    logs: Path


def run(plan: Plan, results: Results, flushes: FlushCounter, progress: Callable[[str], object]) -> None:
    """Fill in ``results`` incrementally, so that an interrupted run still has partial results."""
    for pair in results.pairs:
        with pair.serve() as location:
            for (of, row), series in results.series.items():
                if of is pair:
                    _measure(plan, pair, location, row, series, flushes, progress)


def _measure(
    plan: Plan,
    pair: Pair,
    location: Location,
    row: Row,
    series: Series,
    flushes: FlushCounter,
    progress: Callable[[str], object],
) -> None:
    with ExitStack() as stack:
        try:
            clients = {side: stack.enter_context(Clients(pair, side, location, row, plan.logs)) for side in Side}
            for side in Side:
                clients[side].warm_up()
        except WorkerFailed as failure:
            series.failures.append(str(failure))
            return
        for round_ in range(plan.rounds):
            progress(f"{pair.title}, {row.title}, round {round_ + 1}")
            for side in sorted(Side, reverse=bool(round_ % 2)):
                try:
                    series.cells[side].append(clients[side].measure(plan.seconds, flushes))
                except WorkerFailed as failure:
                    series.cells[side].append(None)
                    series.failures.append(str(failure))
