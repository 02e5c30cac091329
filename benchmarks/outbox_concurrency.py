"""A concurrent outbox relay against plain ``SKIP LOCKED`` threads: ``python -m benchmarks.outbox_concurrency``.

In every round, each side drains the same backlog from the same table, in alternating order. The destination sleeps,
and returns a different response for each entry. The threads keep no order, have no fence, and record no attempt before
its call. Times run from the first call until the last result is recorded. Figures are medians over the rounds.
"""

import argparse
import os
import sqlite3
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import Any, Final

import psycopg

import zkfence
from zkfence.testing import LocalMariaDB, LocalPostgres, MemoryZooKeeper
from zkfence_receivers import MySQLReceiver, Outbox, OutboxEntry, PostgresReceiver, SqliteReceiver

from ._common._arguments import count, seconds
from ._common._disk import use_disk
from ._common._link import slow_link
from ._common._machine import describe
from ._common._summary import Summary

_TARGET: Final = 0.8  # of the threads' rate, in the case "postgres"
_LARGE: Final = "large"  # the resource whose backlog precedes all other entries


@dataclass(frozen=True)
class _Case:
    database: str
    round_trip: float = 0.0  # seconds added between the sender and the database
    body_size: int = 200
    share: float = 1.0  # of --entries, so that slow cases take no longer
    backlog: int = 0  # older entries of one resource, which are not waited for


_CASES: Final = {
    "postgres": _Case("postgres"),
    "mariadb": _Case("mariadb"),
    "sqlite": _Case("sqlite"),
    "postgres-5ms": _Case("postgres", round_trip=0.005, share=0.3),
    "postgres-1mib": _Case("postgres", body_size=1 << 20, share=0.1),
    "postgres-backlog": _Case("postgres", backlog=100_000),
    "mariadb-backlog": _Case("mariadb", backlog=100_000),
}


@dataclass
class _Table:
    outbox: Outbox
    admin: Any  # a connection without added latency
    connect: Callable[[], Any] | None  # for the threads; SQLite has no SKIP LOCKED
    name: str
    key: str = "key"
    marker: str = "%s"

    def fill(self, resources: Sequence[str], body_size: int) -> None:
        insert = f"INSERT INTO {self.name} ({self.key}, resource, body, added) VALUES "  # noqa: S608
        for names in batched(resources, max(1, 200_000 // body_size), strict=False):
            rows = (f"('{uuid.uuid4()}', '{name}', {self.marker}, '2020-01-01')" for name in names)
            self.admin.cursor().execute(insert + ", ".join(rows), [os.urandom(body_size) for _ in names])
        self.admin.commit()


@contextmanager
def _table(case: _Case) -> Iterator[_Table]:
    with ExitStack() as stack:
        enter = stack.enter_context
        if case.database == "postgres":
            postgres = enter(LocalPostgres())
            dsn = postgres.dsn
            if case.round_trip:
                dsn += f" port={enter(slow_link(postgres.port, case.round_trip)).partition(':')[2]}"
            (store := enter(PostgresReceiver(dsn))).migrate()
            yield _Table(Outbox(store), enter(postgres.connect()), partial(psycopg.connect, dsn), "zkfence.outbox")
        elif case.database == "mariadb":
            mariadb = enter(LocalMariaDB())
            (admin := enter(mariadb.connect())).cursor().execute("CREATE DATABASE shop")
            (mysql := enter(MySQLReceiver(mariadb.url_at(mariadb.port, "shop")))).migrate()

            def connect() -> Any:
                connection = mariadb.connect()
                connection.autocommit(False)
                connection.cursor().execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")  # no gap locks
                return connection

            yield _Table(Outbox(mysql), admin, connect, "shop.zkfence_outbox", key="`key`")
        else:
            path = f"{enter(tempfile.TemporaryDirectory())}/shop.db"
            (outbox := Outbox(enter(SqliteReceiver(path)))).relay([], print)  # creates the table
            yield _Table(outbox, enter(closing(sqlite3.connect(path))), None, "zkfence_outbox", marker="?")


def _relay_rate(table: _Table, zk: zkfence.Client, entries: int, options: argparse.Namespace) -> float:
    leadership = zkfence.Leadership(zkfence.FencedLock(zk, "outbox"))
    starts: list[float] = []
    keys: list[str] = []

    def send(entry: OutboxEntry) -> str:
        starts.append(time.perf_counter())
        time.sleep(options.call)
        if entry.resource != _LARGE:
            keys.append(entry.key)
            if len(keys) >= entries:
                leadership.stop()
        return entry.key

    table.outbox.relay(leadership, send, concurrency=options.slots)
    if len(set(keys)) != entries:
        raise SystemExit("the relay sent an entry twice")
    return entries / (time.perf_counter() - starts[0])


def _threads_rate(table: _Table, connect: Callable[[], Any], entries: int, options: argparse.Namespace) -> float:
    take = f"SELECT {table.key}, body FROM {table.name} WHERE sent IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"  # noqa: S608
    mark = f"UPDATE {table.name} SET sent = now(), answer = %s WHERE {table.key} = %s"  # noqa: S608

    def work(connection: Any) -> int:
        sent, is_postgres = 0, isinstance(connection, psycopg.Connection)
        cursor = connection.cursor(binary=True) if is_postgres else connection.cursor()
        while True:
            cursor.execute(take)
            if (row := cursor.fetchone()) is None:
                return sent
            time.sleep(options.call)
            cursor.execute(mark, (str(row[0]).encode(), row[0]))
            connection.commit()
            sent += 1

    with ExitStack() as stack, ThreadPoolExecutor(options.slots) as pool:
        connections = [stack.enter_context(closing(connect())) for _ in range(options.slots)]
        start = time.perf_counter()
        if sum(pool.map(work, connections)) != entries:
            raise SystemExit("the threads did not send every entry once")
        return entries / (time.perf_counter() - start)


def _compare(name: str, zk: zkfence.Client, options: argparse.Namespace) -> float | None:
    """Print the results of one case. Return the relay's rate divided by that of the threads, if they have run."""
    case = _CASES[name]
    entries = max(1, round(options.entries * case.share))
    resources = [f"order-{number % options.resources}" for number in range(entries)]
    with _table(case) as table:
        table.fill(case.backlog * [_LARGE], case.body_size)
        sides = [partial(_relay_rate, table, zk, entries, options)]
        if table.connect and not case.backlog:  # the threads would send the backlog first, and out of order
            sides.append(partial(_threads_rate, table, table.connect, entries, options))
        rates: list[list[float]] = [[] for _ in sides]
        for number in range(options.rounds):
            for side, found in list(zip(sides, rates, strict=True))[:: -1 if number % 2 else 1]:
                table.fill(resources, case.body_size)
                found.append(side())
    line = f"{name:18}" + "".join(f"{Summary.of(each).median:9.0f}" for each in rates)
    ratio = Summary.of([ours / theirs for ours, theirs in zip(*rates, strict=True)]) if len(rates) > 1 else None
    print(line + (f"{ratio.median:8.2f} ({ratio.minimum:.2f} to {ratio.maximum:.2f})" if ratio else ""), flush=True)  # noqa: T201
    return ratio.median if ratio else None


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the comparison. Return 1 if the case "postgres" is below its target."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outbox_concurrency", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(_CASES), default=list(_CASES))
    parser.add_argument("--rounds", type=count, default=5)
    parser.add_argument("--entries", type=count, default=2000, help="entries sent per round and side")
    parser.add_argument("--resources", type=count, default=1000)
    parser.add_argument("--slots", type=count, default=16, help="the relay's concurrency, and the number of threads")
    parser.add_argument("--call", type=seconds, default=0.02, help="seconds that the destination takes")
    options = parser.parse_args(arguments)
    header = [f"{name}: {fact}" for name, fact in describe().items()]
    print("\n".join([*header, f"{'entries/s':18}{'relay':>9}{'threads':>9}{'ratio':>8}"]))  # noqa: T201
    with MemoryZooKeeper() as zookeeper, zkfence.connect(zookeeper.hosts, session_timeout=60) as zk:
        ratios = {name: _compare(name, zk, options) for name in options.cases}
    return int((ratios.get("postgres") or _TARGET) < _TARGET)


if __name__ == "__main__":
    use_disk()
    raise SystemExit(main())
