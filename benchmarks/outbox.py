"""Outbox throughput with and without blocked entries: ``python -m benchmarks.outbox``.

Each database has two outboxes. In one, 100,000 entries wait behind 1,000 dead letters. Every round adds the same
backlog to both and drains it with a ``send`` that does nothing, in alternating order. The time includes the relay's
startup and its first scan, which is also shown as the delay of the first entry. Figures are medians over the rounds.
"""

import argparse
import os
import sqlite3
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any, Final

import zkfence
from zkfence.testing import LocalMariaDB, LocalPostgres, MemoryZooKeeper
from zkfence_receivers import MySQLReceiver, Outbox, OutboxEntry, PostgresReceiver, SqliteReceiver

from ._common._arguments import count
from ._common._disk import use_disk
from ._common._machine import describe

_SERVERS: Final = {"postgres": LocalPostgres, "mariadb": LocalMariaDB, "sqlite": tempfile.TemporaryDirectory}
_TARGET: Final = 0.7
_ROWS_PER_INSERT: Final = 5000


@dataclass
class _Table:
    outbox: Outbox
    connection: Any
    name: str
    key: str = "key"
    never: str = "'infinity'"
    blob: str = "x'{}'"

    def fill(self, resources: Sequence[str], due: str = "NULL") -> None:
        """Insert one 200-byte entry for each name, in bulk."""
        insert = f"INSERT INTO {self.name} ({self.key}, resource, body, added, due) VALUES "  # noqa: S608
        for start in range(0, len(resources), _ROWS_PER_INSERT):
            rows = (
                f"('{uuid.uuid4()}', '{name}', {self.blob.format(os.urandom(200).hex())}, '2020-01-01', {due})"
                for name in resources[start : start + _ROWS_PER_INSERT]
            )
            self.connection.cursor().execute(insert + ", ".join(rows))
        self.connection.commit()

    def drain(self, zk: zkfence.Client, entries: int) -> tuple[float, float]:
        """Add and relay a backlog. Return the entries sent per second, and the delay of the first entry in seconds."""
        self.fill([f"healthy-{number}" for number in range(entries)])
        leadership = zkfence.Leadership(zkfence.FencedLock(zk, "outbox"))
        times: list[float] = []

        def send(entry: OutboxEntry) -> None:
            if not entry.resource.startswith("healthy"):
                raise SystemExit(f"a blocked entry of {entry.resource} was sent")
            times.append(time.perf_counter())
            if len(times) == entries:
                leadership.stop()

        start = time.perf_counter()
        self.outbox.relay(leadership, send)
        return entries / (times[-1] - start), times[0] - start


@contextmanager
def _table(server: object, name: str) -> Iterator[_Table]:
    if isinstance(server, LocalPostgres):
        with PostgresReceiver(server.dsn, schema=name) as postgres, server.connect() as connection:
            postgres.migrate()
            yield _Table(Outbox(postgres), connection, f"{name}.outbox", blob=r"'\x{}'")
    elif isinstance(server, LocalMariaDB):
        with MySQLReceiver(server.url_at(server.port, name)) as mariadb, server.connect() as admin:
            admin.cursor().execute(f"CREATE DATABASE {name}")
            mariadb.migrate()
            yield _Table(Outbox(mariadb), admin, f"{name}.zkfence_outbox", key="`key`", never="'9999-12-31'")
    else:
        with SqliteReceiver(f"{server}/{name}") as sqlite, closing(sqlite3.connect(f"{server}/{name}")) as file:
            Outbox(sqlite).relay([], print)  # creates the table
            yield _Table(Outbox(sqlite), file, "zkfence_outbox")


def _compare(database: str, zk: zkfence.Client, options: argparse.Namespace) -> float:
    """Print the results for one database. Return the ratio of the throughput with and without blocked entries."""
    with _SERVERS[database]() as server, _table(server, "clear") as clear, _table(server, "blocked") as blocked:
        blocked.fill([f"down-{number}" for number in range(options.dead_letters)], blocked.never)
        blocked.fill([f"down-{number % options.dead_letters}" for number in range(options.blocked)])
        rates: list[list[float]] = [[], []]
        delays: list[list[float]] = [[], []]
        for number in range(options.rounds):
            for side in (1, 0) if number % 2 else (0, 1):
                rate, delay = (clear, blocked)[side].drain(zk, options.entries)
                rates[side].append(rate)
                delays[side].append(delay * 1000)
    ratios: list[float] = [loaded / baseline for baseline, loaded in zip(*rates, strict=True)]
    figures = "".join(f"{median(values):10.0f}" for values in (*rates, *delays))
    print(f"{database:10}{figures}{median(ratios):8.2f} ({min(ratios):.2f} to {max(ratios):.2f})", flush=True)  # noqa: T201
    return median(ratios)


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the comparison. Return 1 if a ratio is below the target."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox", description=__doc__)
    parser.add_argument("--databases", nargs="+", choices=list(_SERVERS), default=list(_SERVERS))
    parser.add_argument("--rounds", type=count, default=5)
    parser.add_argument("--entries", type=count, default=1500, help="entries sent per round and outbox")
    parser.add_argument("--blocked", type=count, default=100_000, help="entries that wait behind the dead letters")
    parser.add_argument("--dead-letters", type=count, default=1000)
    options = parser.parse_args(arguments)
    header = [f"{name}: {fact}" for name, fact in describe().items()]
    header += [f"{'entries/s':>30}{'first entry, ms':>20}", f"{'':10}{'      none   blocked' * 2}   throughput ratio"]
    print("\n".join(header))  # noqa: T201
    with MemoryZooKeeper() as zookeeper, zkfence.connect(zookeeper.hosts) as zk:
        return int(min(_compare(database, zk, options) for database in options.databases) < _TARGET)


if __name__ == "__main__":
    use_disk()
    raise SystemExit(main())
