"""Benchmark of `MySQLReceiver` against the fastest plain upsert, on MariaDB."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

from zkfence_receivers import MySQLReceiver
from zkfence_receivers.testing import LocalMariaDB, ServerNotFound

from ._pair import Location, Pair, Write, claimed_write
from ._protected import BULK, ProtectedPair

_TABLE: Final = "CREATE TABLE plain (resource varbinary(255) PRIMARY KEY, data longblob NOT NULL) ENGINE = InnoDB"
_UPSERT: Final = "INSERT INTO plain VALUES (%s, %s) ON DUPLICATE KEY UPDATE data = VALUES(data)"


class MySQLPair(Pair):
    name = "mysql"
    title = "MariaDB"
    baseline = "an upsert that commits itself"

    def missing(self) -> str:
        try:
            LocalMariaDB()._find()
        except ServerNotFound as error:
            return str(error)
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with LocalMariaDB() as server, MySQLReceiver(server.url) as store:
            store.migrate(routines=True)
            with closing(server.connect()) as connection:
                connection.cursor().execute(_TABLE)
            yield {"url": server.url}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with MySQLReceiver(location["url"]) as store:
            yield claimed_write(store, resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with closing(MySQLReceiver(location["url"])._connect()) as connection:
            connection.autocommit(True)
            cursor = connection.cursor()
            yield lambda payload: cursor.execute(_UPSERT, (resource, payload))


class MySQLProtectedPair(ProtectedPair, MySQLPair):
    name = "mysql-protected"
    title = "MariaDB, job on a protected / unprotected table"
    blob = "longblob"

    def receiver(self, location: Location) -> MySQLReceiver:
        return MySQLReceiver(location["url"])

    def connect(self, location: Location) -> Any:
        connection = self.receiver(location)._connect()
        connection.autocommit(False)  # saves the round trip of BEGIN
        return connection


class MySQLBulkPair(MySQLProtectedPair):
    name = "mysql-bulk"
    title = f"MariaDB, the same with {BULK:,} rows"
    per_write = BULK
    sized = False
