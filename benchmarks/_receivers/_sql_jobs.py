"""Whole-job benchmarks for SQL stores: a new grant and one UPDATE in ``store.transaction(resource, grant)``."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, ClassVar, Final

from ._pair import Location, Pair, Side, Write, claim_stamp

BULK: Final = 10_000  # rows


class SqlJobPair(Pair):
    """Base class for SQL job benchmarks. Each side updates all ``per_write`` rows of a separate table."""

    baseline = "a transaction with the same UPDATE"
    single_client = True
    blob: ClassVar[str] = "blob"
    placeholder: ClassVar[str] = "%s"

    @abstractmethod
    def receiver(self, location: Location) -> Any: ...

    @abstractmethod
    def connect(self, location: Location) -> Any:
        """Return a durable DB-API connection to the receiver's database, with autocommit disabled."""

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with self._jobs(location, Side.FENCED, resource) as write:
            yield write

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        update = self._create_table(location, Side.UNFENCED, resource)
        with closing(self.connect(location)) as connection:

            def write(payload: bytes) -> None:
                connection.cursor().execute(update, [payload])
                connection.commit()

            yield write

    @contextmanager
    def _jobs(self, location: Location, table: str, account: str, *, protect: bool = False) -> Iterator[Write]:
        update, resource = self._create_table(location, table, account), f"{table}-{account}"
        with self.receiver(location) as store:
            if protect:
                store.protect(table, resource=f"{table}-{{account}}")

            def write(payload: bytes) -> None:
                with store.transaction(resource, claim_stamp()) as connection:
                    connection.cursor().execute(update, [payload if self.sized else payload[:8]])

            yield write

    def _create_table(self, location: Location, table: str, account: str) -> str:
        """Create and populate the table. Return the UPDATE statement to benchmark."""
        with closing(self.connect(location)) as connection:
            cursor, value = connection.cursor(), self.placeholder
            cursor.execute(f"DROP TABLE IF EXISTS {table}")
            cursor.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, account varchar(64), data {self.blob})")
            rows = [(number, account) for number in range(self.per_write)]
            cursor.executemany(f"INSERT INTO {table} (id, account) VALUES ({value}, {value})", rows)  # noqa: S608
            connection.commit()
        return f"UPDATE {table} SET data = {value}" + (" WHERE id = 0" if self.per_write == 1 else "")  # noqa: S608


class ProtectedPair(SqlJobPair):
    """Benchmark of a protected table's trigger overhead. Both sides run fenced jobs."""

    baseline = "the same job on an unprotected table"

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with self._jobs(location, Side.FENCED, resource, protect=True) as write:
            yield write

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with self._jobs(location, Side.UNFENCED, resource) as write:
            yield write
