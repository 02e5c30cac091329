"""Benchmark one temporary lock per order, with cleanup running: ``python -m benchmarks.orders``.

Fails if the number of ZooKeeper nodes, the number of marks or the workers' memory grows. Also compares lock throughput
with kazoo. See docs/internals/benchmarks.md for the method.
"""

import argparse
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from statistics import median
from typing import Final

from rich.console import Console
from rich.progress import Progress

from ._common._arguments import count, seconds
from ._common._disk import use_disk
from ._common._link import slow_link
from ._common._machine import describe
from ._common._summary import Summary
from ._common._worker_process import WorkerFailed
from ._locks._contender import KAZOO, TEMPORARY
from ._locks._row import ROWS
from ._locks._servers import Servers
from ._locks._worker_group import WorkerGroup
from ._orders._growth import LIMIT, growth_of
from ._orders._shop import Shop

_LINK: Final = 0.04
_out = partial(print, flush=True)


def _report_growth(shop: Shop, orders: int) -> bool:
    """Process the orders and print the growth of each metric. Return whether all stayed within the limit."""
    console, start = Console(stderr=True), time.perf_counter()
    with Progress(console=console, transient=True, disable=not console.is_terminal, refresh_per_second=1) as progress:
        task = progress.add_task("orders", total=orders)
        samples = shop.process(orders, lambda done: progress.update(task, completed=done))
    elapsed = time.perf_counter() - start
    _out(f"\n{orders:,} orders in {elapsed:.0f} s: {orders / elapsed:,.0f} a second\n")
    sizes = growth_of(samples, orders)
    if not sizes:
        _out("FAILED: the run was too short to measure growth; raise --orders")
        return False
    _out(f"| Median (peak) | After {orders // 10:,} orders | After {orders:,} | Factor |\n|---|--:|--:|--:|")
    for name, growth in sizes.items():
        early, late = (f"{median(window):,.0f} ({max(window):,})" for window in growth)
        _out(f"| {name} | {early} | {late} | {growth.factor:.2f} |")
    grown = [name for name, growth in sizes.items() if growth.factor > LIMIT]
    if grown:
        _out(f"\nFAILED: grew more than {LIMIT} times: {'; '.join(grown)}")
    return not grown


def _report_rates(title: str, hosts: str, rounds: int, duration: float) -> None:
    with closing(WorkerGroup(TEMPORARY, hosts, 0)) as ours, closing(WorkerGroup(KAZOO, hosts, 0)) as kazoo:
        for row in (row for row in ROWS if row.names == "new"):
            rates: dict[WorkerGroup, list[float]] = {ours: [], kazoo: []}
            for group in rates:
                group.measure(row, 0)  # starts the workers
            for number in range(rounds):
                for group in (kazoo, ours) if number % 2 else (ours, kazoo):
                    rates[group].append(group.measure(row, duration).rate)
            ratio = Summary.of([one / other for one, other in zip(*rates.values(), strict=True)])
            _out(
                f"| {title}, {row.title} | {median(rates[ours]):,.1f} | {median(rates[kazoo]):,.1f} "
                f"| {ratio.median:.2f} ({ratio.minimum:.2f} to {ratio.maximum:.2f}) |"
            )


def main(arguments: Sequence[str] | None = None) -> int:
    """Print Markdown tables. Return 1 if a size grew or a worker failed."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.orders", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--orders", type=count, default=200_000, help="number of orders")
    add("--workers", type=count, default=3, help="processes that work on the orders")
    add("--retire-every", type=seconds, default=1.0, help="seconds between retirements")
    add("--rounds", type=count, default=5, help="rounds of the comparison with kazoo")
    add("--seconds", type=seconds, default=1.5, help="duration of each measurement in a round")
    options = parser.parse_args(arguments)
    _out("\n".join(f"{name}: {fact}" for name, fact in describe().items()))
    try:
        with Servers(1, fsync=False) as servers, ExitStack() as stack:
            shop = Shop(servers, options.workers, stack)
            row, key = shop.mark_sizes()
            _out(f"ZooKeeper: {servers.version}\none mark: {row} B in PostgreSQL without its index, {key} B in Redis")
            with shop.retiring(options.retire_every):
                is_bounded = _report_growth(shop, options.orders)
                _out("\n| Cycles per second | zkfence | kazoo | Ratio (target: 1.0) |\n|---|--:|--:|---|")
                _report_rates("Local", servers.hosts, options.rounds, options.seconds)
                with slow_link(servers.port, _LINK) as hosts:
                    _report_rates(f"{_LINK * 1000:g} ms link", hosts, options.rounds, options.seconds)
    except WorkerFailed as failure:
        _out(f"FAILED: {failure}")
        return 1
    return int(not is_bounded)


if __name__ == "__main__":
    use_disk()
    sys.exit(main())
