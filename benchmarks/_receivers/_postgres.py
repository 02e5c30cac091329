"""Benchmark of `PostgresReceiver` against the fastest plain upsert."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from zkfence_receivers import PostgresReceiver
from zkfence_receivers.testing import LocalPostgres, ServerNotFound
from zkfence_receivers.testing._postgres import find_postgres

from ._pair import Location, Pair, Write, claimed_write
from ._protected import BULK, ProtectedPair

_TABLE = "CREATE TABLE IF NOT EXISTS plain (resource text PRIMARY KEY, data bytea NOT NULL)"
_UPSERT = "INSERT INTO plain VALUES (%s, %s) ON CONFLICT (resource) DO UPDATE SET data = excluded.data"


class PostgresPair(Pair):
    name = "postgres"
    title = "PostgreSQL"
    baseline = "an upsert that commits itself"

    def missing(self) -> str:
        try:
            find_postgres()
        except ServerNotFound as error:
            return str(error)
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with LocalPostgres() as server:
            with PostgresReceiver(server.dsn) as store:
                store.migrate()
            with server.connect(autocommit=True) as connection:
                connection.execute(_TABLE)
            yield {"dsn": server.dsn}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with PostgresReceiver(location["dsn"]) as store:
            yield claimed_write(store, resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with psycopg.connect(location["dsn"], autocommit=True) as connection:
            yield lambda payload: connection.execute(_UPSERT, (resource, payload))


class PostgresProtectedPair(ProtectedPair, PostgresPair):
    name = "postgres-protected"
    title = "PostgreSQL, job on a protected / unprotected table"
    blob = "bytea"

    def receiver(self, location: Location) -> PostgresReceiver:
        return PostgresReceiver(location["dsn"])

    def connect(self, location: Location) -> Any:
        return psycopg.connect(location["dsn"])


class PostgresBulkPair(PostgresProtectedPair):
    name = "postgres-bulk"
    title = f"PostgreSQL, the same with {BULK:,} rows"
    per_write = BULK
    sized = False
