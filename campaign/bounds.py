"""Measure lock failover times, injecting one fault at a time.

Run it with ``python -m campaign.bounds``. See docs/internals/campaign.md.
"""

import argparse
import logging
import random
import statistics
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks._common import _machine
from benchmarks._common._arguments import count
from zkfence._session import _lease

from ._bounds_servers import (
    MAX_WAITERS,
    SESSION_TIMEOUT,
    BoundsServers,
    half_open_links,
    paused_servers,
    refused_links,
    start_servers,
    wait_for_loss,
)

_DEFAULT_WIDTH: Final = 120  # columns, when stdout is not a terminal


@dataclass(frozen=True)
class Bound:
    """The measured times until an expected event, and their upper limit, in seconds.

    A time is negative if the event occurred before the moment from which it is measured.
    """

    fault: str
    until: str
    limit: float
    seconds: Sequence[float]

    @property
    def is_met(self) -> bool:
        return max(self.seconds) <= self.limit


def _killed_leader(servers: BoundsServers, tries: int) -> Iterator[Bound]:
    seconds = []
    for _ in range(tries):
        servers.next_grant("free").result()
        leader = servers.ensemble.leader()
        started = _lease.now()
        leader.kill()
        seconds.append(servers.next_grant("free").result() - started)
        leader.restart()
        leader.wait_until_serving()
    yield Bound("ZooKeeper's leader is killed (SIGKILL)", "until the next grant", 2.0, seconds)


def _killed_holder(servers: BoundsServers, tries: int) -> Iterator[Bound]:
    seconds: list[float] = []
    for number in _batch_sizes(tries):
        kills = []
        for holder in servers.holders(number):
            _random_sleep(0.2)
            next_grant = servers.next_grant(holder.name)
            kills.append((_lease.now(), next_grant))
            holder.kill()
        seconds += [next_grant.result() - started for started, next_grant in kills]
    yield Bound(
        f"a holder is killed (SIGKILL), session timeout {SESSION_TIMEOUT:g} s",
        "until the next grant",
        SESSION_TIMEOUT + 1.5,
        seconds,
    )


def _terminated_holder(servers: BoundsServers, tries: int) -> Iterator[Bound]:
    seconds = []
    for number in _batch_sizes(tries):
        for holder in servers.holders(number):
            next_grant = servers.next_grant(holder.name)
            _random_sleep(0.2)  # let the waiter join the queue
            started = _lease.now()
            holder.stop()
            seconds.append(next_grant.result() - started)
    yield Bound("a holder receives SIGTERM", "until the next grant", 0.25, seconds)


def _cut_off_holder(servers: BoundsServers, tries: int) -> Iterator[Bound]:
    """Measure how quickly a holder detects a lost lock when it cannot reach any server."""
    last_checks: list[float] = []
    after_grant: list[float] = []
    for cut_off in (half_open_links, refused_links, paused_servers):
        late: list[float] = []
        for number in _batch_sizes(tries):
            listening, calling = servers.holders(number), servers.holders((number + 1) // 2, "calls")
            next_grants = [] if cut_off is paused_servers else [servers.next_grant(holder.name) for holder in listening]
            _random_sleep(SESSION_TIMEOUT / 2)
            with cut_off(servers):
                losses = [wait_for_loss(holder) for holder in listening]
                late += [each.late for each in losses]
                last_checks += [wait_for_loss(holder).late for holder in calling]
                after_grant += [each.moment - grant.result() for each, grant in zip(losses, next_grants, strict=False)]
                for holder in (*listening, *calling):
                    holder.kill()
        name = cut_off.__name__.replace("_", " ")
        yield Bound(f"a holder is cut off: {name}", "from its deadline until it is notified", 0.0, late)
    yield Bound("… in all these ways", "from the deadline until its last guarded call that succeeds", 0.0, last_checks)
    yield Bound("… by connection faults", "from the next grant until it is notified", 0.0, after_grant)


def _batch_sizes(tries: int) -> Iterator[int]:
    while tries > 0:
        yield min(tries, MAX_WAITERS)
        tries -= MAX_WAITERS


def _random_sleep(max_seconds: float) -> None:
    """Sleep for a random time, to avoid aligning with the ticks at which ZooKeeper expires sessions."""
    threading.Event().wait(random.uniform(max_seconds / 2, max_seconds))  # noqa: S311


def measure(tries: int) -> Iterator[Bound]:
    """Measure each bound in turn, with only one fault active at a time."""
    with start_servers() as servers:
        for each in (_terminated_holder, _killed_holder, _cut_off_holder, _killed_leader):
            yield from each(servers, tries)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the measurements. Return 1 if a bound was exceeded."""
    parser = argparse.ArgumentParser(prog="python -m campaign.bounds", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--tries", type=count, default=15, metavar="N", help="trials per fault (default: %(default)s)")
    tries = parser.parse_args(arguments).tries
    logging.disable(logging.WARNING)  # connection loss warnings are expected here
    console, progress_console = Console(width=None if sys.stdout.isatty() else _DEFAULT_WIDTH), Console(stderr=True)
    for name, value in _machine.describe().items():
        console.print(f"[bold]{name}[/bold]: {value}", highlight=False)
    table = Table("fault", "seconds")
    for heading in ("trials", "median", "worst", "bound", "met"):
        table.add_column(heading, justify="right")
    bounds = []
    for bound in measure(tries):
        progress_console.print(f"{bound.fault}, {bound.until}: {max(bound.seconds):.3f} s at worst", highlight=False)
        numbers = (statistics.median(bound.seconds), max(bound.seconds), bound.limit)
        table.add_row(
            bound.fault,
            bound.until,
            str(len(bound.seconds)),
            *(f"{each:.3f}" for each in numbers),
            "yes" if bound.is_met else "[red]NO[/red]",
        )
        bounds.append(bound)
    console.print(table)
    return 0 if all(bound.is_met for bound in bounds) else 1


if __name__ == "__main__":
    sys.exit(main())
