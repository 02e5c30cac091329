"""PostgreSQL and MariaDB backends for the crash tests."""

import contextlib
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.kill_stores.tools.history import Number
from tests.kill_stores.tools.store import ServerStore, Store
from tests.kill_stores.tools.writer import Load
from zkfence_receivers import Handle, MySQLReceiver, PostgresReceiver
from zkfence_receivers.testing import LocalMariaDB, LocalPostgres


class Database(ServerStore):
    _server: LocalPostgres | LocalMariaDB

    def start(self) -> None:
        super().start()
        with self._opener() as receiver:
            receiver.migrate()
        self._execute("CREATE TABLE journal (token bigint, op bigint)")

    def load(self) -> Load:
        return Load(self._opener, insert)

    def journal(self) -> set[Number]:
        return set(self._execute("SELECT token, op FROM journal"))

    @property
    def _opener(self) -> Callable[[], PostgresReceiver | MySQLReceiver]:
        if isinstance(self._server, LocalPostgres):
            return functools.partial(PostgresReceiver, self._server.dsn)
        return functools.partial(MySQLReceiver, self._server.url)

    def _execute(self, statement: str) -> Any:
        with contextlib.closing(self._server.connect(autocommit=True)) as connection:
            cursor: Any = connection.cursor()
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []


def postgres(folder: Path) -> Store:
    return Database(LocalPostgres())


def mariadb(folder: Path) -> Store:
    return Database(LocalMariaDB())


def insert(handle: Handle, token: int, op: int) -> None:
    with handle.transaction() as connection:  # type: ignore[attr-defined]
        connection.cursor().execute("INSERT INTO journal VALUES (%s, %s)", (token, op))
