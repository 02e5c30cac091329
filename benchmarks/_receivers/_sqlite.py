"""Benchmark of `SqliteReceiver` against an autocommit upsert, both in WAL mode with ``synchronous=FULL``."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from zkfence_receivers import SqliteReceiver

from ._pair import FOLDER, Location, Pair, Write, claimed_write

_TABLE = "CREATE TABLE IF NOT EXISTS plain (resource TEXT PRIMARY KEY, data BLOB NOT NULL) WITHOUT ROWID"
_UPSERT = "INSERT INTO plain VALUES (?, ?) ON CONFLICT (resource) DO UPDATE SET data = excluded.data"


class SqlitePair(Pair):
    name = "sqlite"
    title = "SQLite"
    baseline = "an upsert"

    def missing(self) -> str:
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with tempfile.TemporaryDirectory(dir=FOLDER.absolute()) as folder:
            yield {"folder": folder}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with SqliteReceiver(Path(location["folder"], "fenced.db")) as store:
            yield claimed_write(store, resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        path = Path(location["folder"], "unfenced.db")
        with closing(sqlite3.connect(path, timeout=60, isolation_level=None)) as connection:
            connection.execute("PRAGMA journal_mode = WAL")
            connection.execute("PRAGMA synchronous = FULL")
            connection.execute(_TABLE)
            yield lambda payload: connection.execute(_UPSERT, (resource, payload))
