"""Adapters for the databases that support an outbox, shared by the tests and their subprocesses."""

import contextlib
import sqlite3
from abc import ABC, abstractmethod
from typing import Any, ClassVar

import psycopg
import pymysql

from zkfence_receivers import MySQLReceiver, PostgresReceiver, SqliteReceiver


class Database(ABC):
    """A test database with an outbox and an application table ``numbers``."""

    outbox: ClassVar[str]
    marks: ClassVar[str]

    def __init__(self, address: str) -> None:
        self.address = address
        self.broken = False

    def create(self) -> None:
        with self.open() as store:
            if hasattr(store, "migrate"):
                store.migrate()
        self.sql("CREATE TABLE numbers (resource varchar(99), n integer)")

    @abstractmethod
    def open(self) -> Any: ...

    @abstractmethod
    def connect(self) -> Any:
        """Open a connection in autocommit mode."""

    def sql(self, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run a statement on a temporary connection, because SQLite connections must not be open during a fork."""
        with contextlib.closing(self.connect()) as connection:
            return self.run(connection, statement, *parameters)

    def run(self, connection: Any, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        """Run ``statement``, which may contain ``%s`` parameters and the table placeholder ``{outbox}``."""
        cursor = connection.cursor()
        cursor.execute(statement.replace("{outbox}", self.outbox), parameters)
        return list(cursor.fetchall()) if cursor.description else []

    def count(self, condition: str, connection: Any = None) -> int:
        """Return the number of outbox entries that match the SQL condition."""
        statement = f"SELECT count(*) FROM {{outbox}} WHERE {condition}"
        [(entries,)] = self.sql(statement) if connection is None else self.run(connection, statement)
        return int(entries)

    def start_outage(self) -> None:
        """Make every request fail until `end_outage` is called."""
        self.sql(f"ALTER TABLE {self.marks} RENAME TO away")
        self.broken = True

    def end_outage(self) -> None:
        schema, dot, name = self.marks.rpartition(".")
        self.sql(f"ALTER TABLE {schema}{dot}away RENAME TO {name}")
        self.broken = False


class Postgres(Database):
    outbox = "zkfence.outbox"
    marks = "zkfence.marks"

    def open(self) -> PostgresReceiver:
        return PostgresReceiver(self.address)

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(self.address, autocommit=True)


class MySQL(Database):
    outbox = "zkfence_outbox"
    marks = "zkfence_resources"

    def open(self) -> MySQLReceiver:
        return MySQLReceiver(self.address)

    def connect(self) -> pymysql.Connection[Any]:
        connection = MySQLReceiver(self.address)._connect()
        connection.autocommit(True)
        return connection


class Sqlite(Database):
    outbox = "zkfence_outbox"
    marks = "zkfence_marks"

    def open(self) -> SqliteReceiver:
        return SqliteReceiver(self.address, lock_timeout=60)

    def connect(self) -> sqlite3.Connection:
        return sqlite3.connect(self.address, isolation_level=None, timeout=60)

    def run(self, connection: Any, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        return super().run(connection, statement.replace("%s", "?"), *parameters)


DATABASES = {"postgres": Postgres, "mysql": MySQL, "sqlite": Sqlite}
