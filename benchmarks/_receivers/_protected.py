"""The cost of protecting a table. Both sides run one UPDATE in ``store.transaction()``, with a new grant."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, ClassVar, Final

from ._pair import Location, Pair, Side, Write, claim_stamp

BULK: Final = 10_000  # rows


class ProtectedPair(Pair):
    """Each side updates all ``per_write`` rows of a separate table."""

    baseline = "the same job on an unprotected table"
    single_client = True
    blob: ClassVar[str]

    @abstractmethod
    def receiver(self, location: Location) -> Any: ...

    @abstractmethod
    def connect(self, location: Location) -> Any:
        """Return a durable DB-API connection to the receiver's database, with autocommit disabled."""

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with self._jobs(location, Side.FENCED, resource, protect=True) as write:
            yield write

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with self._jobs(location, Side.UNFENCED, resource) as write:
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
            cursor = connection.cursor()
            cursor.execute(f"DROP TABLE IF EXISTS {table}")
            cursor.execute(f"CREATE TABLE {table} (id integer PRIMARY KEY, account varchar(64), data {self.blob})")
            rows = [(number, account) for number in range(self.per_write)]
            cursor.executemany(f"INSERT INTO {table} (id, account) VALUES (%s, %s)", rows)  # noqa: S608
            connection.commit()
        return f"UPDATE {table} SET data = %s" + (" WHERE id = 0" if self.per_write == 1 else "")  # noqa: S608
