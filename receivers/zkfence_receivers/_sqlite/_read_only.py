"""Read-only access to a database without creating files next to it.

Even a read-only connection creates the -wal and -shm files, which fails on a read-only mount and can lock the
database's owner out. If they do not exist, no connection is open and the main file is complete. It is then read without
locks, and the read is retried if the file changed concurrently.
"""

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

from ..words import StoreFailed
from . import _tables
from ._connections import BorrowedConnection, SqlitePool
from ._database import _MAX_DELAY, Connection, DatabaseFile, Files, Prepare, _identity_of, _state_of, is_settled
from ._errors import code_of, translated

_UNRECOVERED: Final = (
    "{} cannot be read without write access ({}). Its -wal file needs a readable -shm file, and a -journal file needs "
    "a rollback. Open the database once as its owner, with write access"
)


class ReadOnlyDatabase(DatabaseFile):
    def read[T](
        self, connections: SqlitePool, resource: str, query: Callable[[sqlite3.Connection, str], T], deadline: float
    ) -> T:
        def attempt(connection: sqlite3.Connection) -> T:
            if self.has_tables(connection):
                return query(connection, resource)
            with closing(sqlite3.connect(":memory:")) as empty:
                empty.executescript(_tables.MIGRATION)
                return query(empty, resource)

        while True:
            before = _state_of(self.path)
            # A timestamp in the future (the clock was set back) is reliable too, because any change will replace it.
            is_reliable = is_settled(before) or before[2] > time.time_ns()
            with translated(resource), BorrowedConnection(connections, resource, deadline, reusable=False) as reader:
                try:
                    result = self.retry(lambda: attempt(reader), resource, deadline)
                    if reader.files or (is_reliable and _state_of(self.path) == before):
                        return result
                except sqlite3.Error as error:  # may be spurious if a writer opened or closed the database
                    if is_reliable and _state_of(self.path) == before and reader.files == self._logs():
                        if code_of(error) not in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY):
                            raise
                        if time.monotonic() > deadline:  # wait, as a writer may be about to create the -shm file
                            raise StoreFailed(resource, _UNRECOVERED.format(self.path, error)) from error
            if is_reliable and time.monotonic() > deadline:
                raise self.busy(resource)
            time.sleep(_MAX_DELAY)

    def connect(self, deadline: float, *, private: bool = False, prepare: Prepare | None = None) -> Connection:
        """Open a read-only connection. Its ``files`` are empty if it takes no locks."""
        path = Path(self.path)
        if not path.exists():
            return sqlite3.connect(":memory:", factory=Connection)
        logs = self._logs()
        # Avoid readonly_shm if possible, because all connections in a process share that mapping, including writers.
        locking = "mode=ro" if os.access(path, os.W_OK, effective_ids=True) else "mode=ro&readonly_shm=1"
        uri = f"{path.as_uri()}?{locking if logs else 'immutable=1'}"
        connection = sqlite3.connect(uri, uri=True, timeout=0, isolation_level=None, factory=Connection)
        connection.files = logs
        return connection

    def _logs(self) -> Files:
        return tuple(filter(None, (_identity_of(f"{self.path}-{suffix}") for suffix in ("wal", "journal"))))
