"""Whole fenced jobs, lock included, against unfenced jobs under kazoo's Lock: ``python -m benchmarks.jobs``.

See docs/internals/benchmarks.md for the method.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from ._common._arguments import count, list_of, seconds
from ._common._link import slow_link
from ._common._machine import describe
from ._common._worker_process import WorkerFailed, WorkerProcess
from ._jobs._catalogue import STORES
from ._locks._servers import Servers

_TIMEOUT: Final = 120.0
_HEADER: Final = (
    "| Store | Latency, ms | Processes | Fenced / kazoo (min \N{EN DASH} max) | Jobs/s, fenced and kazoo "
    "| Client CPU per job, ms | `FOR UPDATE` / fenced |\n|---|--:|--:|---|--:|--:|--:|"
)


class _Round(NamedTuple):
    rate: float
    cpu: float  # seconds per job


class _Side:
    """The worker processes of one side, and the number of jobs that each has completed."""

    def __init__(self, workers: Sequence[WorkerProcess]) -> None:
        self._workers = workers
        self._jobs = [0] * len(workers)

    def run(self, processes: int, duration: float) -> _Round:
        with ThreadPoolExecutor(processes) as pool:
            results = list(
                pool.map(
                    lambda each: each.request(str(duration), timeout=duration + _TIMEOUT), self._workers[:processes]
                )
            )
        for number, result in enumerate(results):
            self._jobs[number] += result["jobs"]
        rate = sum(each["jobs"] / each["seconds"] for each in results)
        return _Round(rate, sum(each["cpu"] for each in results) / sum(each["jobs"] for each in results))

    def verify(self) -> None:
        """Raise `WorkerFailed` unless the store has every job: in one shared total, or in one for each worker."""
        totals = [each.request("total", timeout=_TIMEOUT)["total"] for each in self._workers]
        if totals != self._jobs and set(totals) != {sum(self._jobs)}:
            raise WorkerFailed(f"the workers completed {self._jobs} jobs, but the store has the totals {totals}")


def _measure(name: str, latency: float, servers: Servers, warm_up: float, options: argparse.Namespace) -> None:
    """Print one row for each number of processes."""
    with ExitStack() as stack:

        def link(port: int) -> int:
            return int(stack.enter_context(slow_link(port, latency / 1000)).split(":")[1]) if latency else port

        logs = Path(stack.enter_context(TemporaryDirectory()))
        places = f"127.0.0.1:{link(servers.port)}", stack.enter_context(STORES[name].serve(link))
        sides = []
        for side in STORES[name].sides:
            command = [sys.executable, "-m", "benchmarks._jobs._worker", name, side, *places]
            workers = [WorkerProcess(command, logs / f"{side}-{number}") for number in range(max(options.processes))]
            sides.append(_Side([stack.enter_context(each) for each in workers]))
            sides[-1].run(len(workers), warm_up)
        for processes in options.processes:
            rounds: dict[_Side, list[_Round]] = {side: [] for side in sides}
            for number in range(options.rounds):
                for each in sides[:: -1 if number % 2 else 1]:
                    rounds[each].append(each.run(processes, options.seconds))
            print(f"| {name} | {latency:g} | {processes} | {_figures(*rounds.values())} |", flush=True)  # noqa: T201
        for each in sides:
            each.verify()


def _figures(fenced: Sequence[_Round], kazoo: Sequence[_Round], for_update: Sequence[_Round] = ()) -> str:
    ratios = [ours.rate / theirs.rate for ours, theirs in zip(fenced, kazoo, strict=True)]
    without_lock = [theirs.rate / ours.rate for ours, theirs in zip(fenced, for_update, strict=False)]
    cells = (
        f"**{median(ratios):.2f}** ({min(ratios):.2f} \N{EN DASH} {max(ratios):.2f})",
        ", ".join(f"{median(each.rate for each in side):.0f}" for side in (fenced, kazoo)),
        ", ".join(f"{median(each.cpu for each in side) * 1000:.2f}" for side in (fenced, kazoo)),
        f"{median(without_lock):.1f}" if without_lock else "",
    )
    return " | ".join(cells)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.jobs", description=__doc__)
    parser.add_argument("--only", type=list_of(str), default=list(STORES), help=",".join(STORES))
    parser.add_argument("--latency", type=list_of(float), default=[0, 1], help="ms added to each round trip")
    parser.add_argument("--processes", type=list_of(count), default=[1, 4])
    parser.add_argument("--servers", type=count, default=3, help="size of the ensemble")
    parser.add_argument("--rounds", type=count, default=15)
    parser.add_argument("--seconds", type=seconds, default=0.5, help="duration of each side's turn in a round")
    parser.add_argument("--warm-up", type=seconds, default=4.0, help="seconds for each store and side")
    options = parser.parse_args(arguments)
    if unknown := set(options.only) - set(STORES):
        parser.error(f"unknown store {unknown.pop()!r}; choose from {', '.join(STORES)}")
    print(*(f"{name}: {fact}" for name, fact in describe().items()), "", _HEADER, sep="\n")  # noqa: T201
    with Servers(options.servers, fsync=True) as servers:
        warm_up = 5 * options.warm_up  # the first store also waits for ZooKeeper's JIT compiler
        for latency in options.latency:
            for name in options.only:
                _measure(name, latency, servers, warm_up, options)
                warm_up = options.warm_up


if __name__ == "__main__":
    main()
