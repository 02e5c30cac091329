"""A per-test database and helpers for MySQLReceiver tests."""

import contextlib
import uuid
from collections.abc import Iterator
from typing import Any

import pymysql

from zkfence_receivers import MySQLHandle, MySQLReceiver
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB


def mysqlclient(**options: Any) -> Any:
    import MySQLdb  # has to be compiled, so only the second tier installs it

    return MySQLdb.connect(**options)


class Bench:
    """A migrated database with an application table ``numbers``, which has a single column ``n``."""

    def __init__(self, server: LocalMariaDB) -> None:
        self.server = server
        self.database = f"t_{uuid.uuid4().hex[:12]}"
        self.connection = server.connect(autocommit=True)
        self.sql(f"CREATE DATABASE {self.database}")
        self.connection.select_db(self.database)
        self.sql("CREATE TABLE numbers (n integer PRIMARY KEY) ENGINE = InnoDB")
        self._open: list[MySQLReceiver] = []
        self.open().migrate()

    def close(self) -> None:
        for store in self._open:
            store.close()
        self.sql(f"DROP DATABASE {self.database}")
        self.connection.close()

    def url(self, port: int | None = None) -> str:
        return self.server.url_at(port or self.server.port, self.database)

    def connect(self, **options: Any) -> pymysql.Connection[Any]:
        return self.server.connect(database=self.database, **options)

    def open(self, database: Any = None, **options: Any) -> MySQLReceiver:
        store = MySQLReceiver(database or self.url(), **options)
        self._open.append(store)
        return store

    def open_with_short_lock_timeout(self, database: Any = None, **options: Any) -> MySQLReceiver:
        """Open a receiver that waits 2 s for locks, without the shorter idle timeout that would end a slow block."""
        store = self.open(database, lock_timeout=2, idle_timeout=1, **options)
        store._requests._settings.idle_timeout = 60
        return store

    def claim_with_short_idle_timeout(self, resource: str, grant: Grant) -> MySQLHandle:
        """Return a handle whose blocks may be idle for 1 s. The claim uses another connection, with a long timeout."""
        store = self.open(idle_timeout=1)
        settings = store._requests._settings
        short, settings.idle_timeout = settings.idle_timeout, 60
        handle = store.claim(resource, grant)
        settings.idle_timeout = short
        return handle

    def sql(self, statement: str, *parameters: object) -> Any:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall()

    @property
    def numbers(self) -> list[int]:
        return [number for (number,) in self.sql("SELECT n FROM numbers ORDER BY n")]

    @property
    def is_mariadb(self) -> bool:
        return "MariaDB" in self.connection.get_server_info()

    def waiting(self) -> bool:
        """Return whether any session is waiting for a row lock."""
        return self.sql("SHOW STATUS LIKE 'Innodb_row_lock_current_waits'") != (("Innodb_row_lock_current_waits", "0"),)

    @contextlib.contextmanager
    def setting(self, name: str, value: object) -> Iterator[None]:
        """Temporarily set a global server variable."""
        [(before,)] = self.sql(f"SELECT @@global.{name}")
        self.sql(f"SET GLOBAL {name} = %s", value)
        try:
            yield
        finally:
            self.sql(f"SET GLOBAL {name} = %s", before)


def add(connection: pymysql.Connection[Any], *numbers: int) -> None:
    for number in numbers:
        connection.cursor().execute("INSERT INTO numbers VALUES (%s)", [number])
