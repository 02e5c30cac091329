"""Benchmark of `SqliteReceiver` against an autocommit upsert, both in WAL mode with ``synchronous=FULL``."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from zkfence_receivers import SqliteReceiver

from ._pair import FOLDER, Pair, Place, Write, claimed_write
from ._sql_jobs import SqlJobPair

_TABLE = "CREATE TABLE IF NOT EXISTS plain (resource TEXT PRIMARY KEY, data BLOB NOT NULL) WITHOUT ROWID"
_UPSERT = "INSERT INTO plain VALUES (?, ?) ON CONFLICT (resource) DO UPDATE SET data = excluded.data"


class SqlitePair(Pair):
    name = "sqlite"
    title = "SQLite"
    rival = "an upsert"

    def missing(self) -> str:
        return ""

    @contextmanager
    def serve(self) -> Iterator[Place]:
        with tempfile.TemporaryDirectory(dir=FOLDER.absolute()) as folder:
            yield {"folder": folder}

    @contextmanager
    def fenced(self, place: Place, resource: str, *, shared: bool) -> Iterator[Write]:
        with SqliteReceiver(Path(place["folder"], "fenced.db")) as store:
            yield claimed_write(store, resource, shared=shared)

    @contextmanager
    def unfenced(self, place: Place, resource: str) -> Iterator[Write]:
        path = Path(place["folder"], "unfenced.db")
        with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute(_TABLE)
            yield lambda payload: connection.execute(_UPSERT, (resource, payload))


class SqliteJobPair(SqlJobPair, SqlitePair):
    name = "sqlite-job"
    title = "SQLite, whole job"
    placeholder = "?"

    @contextmanager
    def serve(self) -> Iterator[Place]:
        with super().serve() as place:
            with closing(self.connect(place)) as connection:
                # set it up front, because two workers would race to do so
                connection.execute("PRAGMA journal_mode = WAL")
            yield place

    def receiver(self, place: Place) -> SqliteReceiver:
        return SqliteReceiver(Path(place["folder"], "jobs.db"))

    def connect(self, place: Place) -> sqlite3.Connection:
        connection = sqlite3.connect(Path(place["folder"], "jobs.db"), timeout=60)
        connection.execute("PRAGMA synchronous = FULL")
        return connection
