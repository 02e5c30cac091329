"""Embedded backends for the crash tests. They have no server, so their writer processes are killed."""

import contextlib
import functools
import sqlite3
from collections.abc import Callable
from pathlib import Path

from tests.kill_stores.tools.history import Number
from tests.kill_stores.tools.store import Store
from tests.kill_stores.tools.writer import Load
from zkfence_receivers import FileReceiver, Handle, SqliteHandle, SqliteReceiver


class Files(Store):
    def __init__(
        self, folder: Path, *, xattrs: bool = True, disable_durability: Callable[[], None] | None = None
    ) -> None:
        self._open = functools.partial(FileReceiver, str(folder / "files"), lock_timeout=60.0, _xattrs=xattrs)
        self._disable_durability = disable_durability

    def load(self) -> Load:
        return Load(self._open, disable_durability=self._disable_durability)


class Sqlite(Store):
    def __init__(self, folder: Path, *, disable_durability: Callable[[], None] | None = None) -> None:
        self._path = folder / "store.db"
        self._open = functools.partial(SqliteReceiver, str(self._path), lock_timeout=60.0)
        self._disable_durability = disable_durability

    def start(self) -> None:
        with contextlib.closing(sqlite3.connect(self._path)) as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS journal (token INTEGER, op INTEGER)")

    def load(self) -> Load:
        return Load(self._open, sqlite_batch, self._disable_durability)

    def journal(self) -> set[Number]:
        with contextlib.closing(sqlite3.connect(self._path, timeout=60)) as connection:
            return set(connection.execute("SELECT token, op FROM journal"))


def sqlite_batch(handle: Handle, token: int, op: int) -> None:
    assert isinstance(handle, SqliteHandle)
    with handle.transaction() as connection:
        connection.execute("INSERT INTO journal VALUES (?, ?)", (token, op))
