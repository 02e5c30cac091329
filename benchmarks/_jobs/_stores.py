"""The jobs of each store. Every job adds 1 to a stored total, so a lost or skipped update is detected."""

# ruff: noqa: S608

from __future__ import annotations

import os
import random
import sqlite3
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Final, TypeAlias

import psycopg
import redis
from kazoo.client import KazooClient
from kazoo.recipe.lock import Lock

import zkfence
from zkfence.testing import LocalMariaDB, LocalPostgres, LocalRedis
from zkfence_receivers import FileReceiver, MySQLReceiver, PostgresReceiver, Receiver, RedisReceiver, SqliteReceiver
from zkfence_receivers.words import Stamp, Token

Job: TypeAlias = Callable[[], None]
Link: TypeAlias = Callable[[int], int]  # maps a server's port to the port that workers use

ACCOUNTS: Final = 500


class Store(ABC):
    """A store with one job for each of its ``sides``. A worker calls the method that is named after its side."""

    sides: ClassVar[tuple[str, ...]] = ("fenced", "kazoo")

    def __init__(self, address: str) -> None:
        self.address = address

    @classmethod
    @abstractmethod
    def serve(cls, link: Link) -> AbstractContextManager[str]:
        """Start the store with durable settings, and yield its address."""

    @abstractmethod
    def fenced(self, zk: zkfence.Client) -> Job: ...

    @abstractmethod
    def kazoo(self, zk: KazooClient) -> Job: ...

    @abstractmethod
    def total(self, side: str) -> int: ...


class _Report(Store):
    """Each worker has its own lock and value. A job reads the value and replaces it."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._name = uuid.uuid4().hex
        self._store = self._receiver()

    @abstractmethod
    def _receiver(self) -> Receiver: ...

    @abstractmethod
    def _read(self) -> bytes | None: ...

    @abstractmethod
    def _write(self, data: bytes) -> None: ...

    def fenced(self, zk: zkfence.Client) -> Job:
        def job() -> None:
            with zkfence.FencedLock(zk, self._name) as grant:
                report = self._store.claim(self._name, grant)
                report.write(b"%d" % (int(report.read() or 0) + 1))

        return job

    def kazoo(self, zk: KazooClient) -> Job:
        def job() -> None:
            with Lock(zk, f"/kazoo/{self._name}"):
                self._write(b"%d" % (int(self._read() or 0) + 1))

        return job

    def total(self, side: str) -> int:
        return int(self._read() or 0) if side == "kazoo" else self._fenced_total()

    def _fenced_total(self) -> int:
        mark = self._store.mark(self._name)
        assert mark is not None
        successor = Stamp(Token(mark.token + 1), mark.lock, "total", op=1)
        return int(self._store.claim(self._name, successor).read() or 0)


class RedisReport(_Report):
    @classmethod
    @contextmanager
    def serve(cls, link: Link) -> Iterator[str]:
        with LocalRedis() as server:
            yield server.url.replace(f":{server.port}", f":{link(server.port)}")

    def _receiver(self) -> Receiver:
        self._client = redis.from_url(self.address)
        return RedisReceiver(self._client)

    def _read(self) -> Any:
        return self._client.get(self._name)

    def _write(self, data: bytes) -> None:
        self._client.set(self._name, data)


class FileReport(_Report):
    @classmethod
    @contextmanager
    def serve(cls, link: Link) -> Iterator[str]:
        with TemporaryDirectory() as folder:
            FileReceiver(Path(folder, "fenced")).close()
            yield folder

    def _receiver(self) -> Receiver:
        self._path = Path(self.address, self._name)
        self._path.touch()
        self._folder = os.open(self.address, os.O_RDONLY)
        return FileReceiver(Path(self.address, "fenced"))

    def _read(self) -> bytes:
        return self._path.read_bytes()

    def _write(self, data: bytes) -> None:
        with (new := self._path.with_suffix(".new")).open("wb", buffering=0) as file:
            file.write(data)
            os.fsync(file.fileno())
        new.replace(self._path)
        os.fsync(self._folder)


class _Accounts(Store):
    """A job reads and updates a random account. The fenced side's table is protected, except in SQLite."""

    sides: ClassVar[tuple[str, ...]] = ("fenced", "kazoo", "for_update")
    _value: ClassVar[str] = "%s"
    _is_temporary: ClassVar[bool] = False

    @abstractmethod
    def _receiver(self) -> Any: ...

    @abstractmethod
    def _connect(self) -> Any: ...

    def _create_tables(self) -> None:
        with closing(self._connect()) as connection:
            for side in self.sides:
                cursor = connection.cursor()
                cursor.execute(f"CREATE TABLE {side} (id bigint PRIMARY KEY, amount integer)")
                cursor.executemany(f"INSERT INTO {side} VALUES ({self._value}, 0)", [[key] for key in range(ACCOUNTS)])
            connection.commit()

    def _key(self) -> int:
        return random.randrange(ACCOUNTS)  # noqa: S311

    def _work(self, connection: Any, table: str, key: int, suffix: str = "") -> None:
        cursor = connection.cursor()
        cursor.execute(f"SELECT amount FROM {table} WHERE id = {self._value}{suffix}", [key])
        [amount] = cursor.fetchone()
        cursor.execute(f"UPDATE {table} SET amount = {self._value} WHERE id = {self._value}", [amount + 1, key])

    def fenced(self, zk: zkfence.Client) -> Job:
        store = self._receiver()

        def job() -> None:
            name = f"row-{(key := self._key())}"
            with (
                zkfence.FencedLock(zk, name, temporary=self._is_temporary) as grant,
                store.transaction(name, grant) as connection,
            ):
                self._work(connection, "fenced", key)

        return job

    def kazoo(self, zk: KazooClient) -> Job:
        connection = self._connect()

        def job() -> None:
            with Lock(zk, f"/kazoo/row-{(key := self._key())}"):
                self._work(connection, "kazoo", key)
                connection.commit()

        return job

    def for_update(self) -> Job:
        connection = self._connect()

        def job() -> None:
            self._work(connection, "for_update", self._key(), " FOR UPDATE")
            connection.commit()

        return job

    def total(self, side: str) -> int:
        with closing(self._connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(f"SELECT sum(amount) FROM {side}")
            return int(cursor.fetchone()[0])


class PostgresAccounts(_Accounts):
    @classmethod
    @contextmanager
    def serve(cls, link: Link) -> Iterator[str]:
        with LocalPostgres() as server, PostgresReceiver(server.dsn) as store:
            cls(server.dsn)._create_tables()
            store.migrate()
            store.protect("fenced", resource="row-{id}")
            yield server.dsn_at(link(server.port))

    def _receiver(self) -> PostgresReceiver:
        return PostgresReceiver(self.address)

    def _connect(self) -> Any:
        return psycopg.connect(self.address)


class PostgresOrders(PostgresAccounts):
    """A job inserts a new order, so every lock is new. zkfence's locks are temporary; kazoo's nodes stay."""

    sides = ("fenced", "kazoo")
    _is_temporary = True

    def _key(self) -> int:
        return random.randrange(ACCOUNTS, 2**63)  # noqa: S311

    def _work(self, connection: Any, table: str, key: int, suffix: str = "") -> None:
        connection.execute(f"INSERT INTO {table} VALUES (%s, 1)", [key])


class MariaDBAccounts(_Accounts):
    @classmethod
    @contextmanager
    def serve(cls, link: Link) -> Iterator[str]:
        with LocalMariaDB() as server, MySQLReceiver(server.url) as store:
            cls(server.url)._create_tables()
            store.migrate(routines=True)
            store.protect("fenced", resource="row-{id}")
            yield server.url_at(link(server.port))

    def _receiver(self) -> MySQLReceiver:
        return MySQLReceiver(self.address)

    def _connect(self) -> Any:
        connection = self._receiver()._connect()
        connection.autocommit(False)  # saves the round trip of BEGIN
        return connection


class SqliteAccounts(_Accounts):
    sides = ("fenced", "kazoo")
    _value = "?"

    @classmethod
    @contextmanager
    def serve(cls, link: Link) -> Iterator[str]:
        with TemporaryDirectory() as folder:
            cls(f"{folder}/shop.db")._create_tables()
            yield f"{folder}/shop.db"

    def _receiver(self) -> SqliteReceiver:
        return SqliteReceiver(self.address)

    def _connect(self) -> Any:
        connection = sqlite3.connect(self.address, timeout=60)
        connection.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
        return connection


STORES: Final[dict[str, type[Store]]] = {
    "redis": RedisReport,
    "files": FileReport,
    "postgres": PostgresAccounts,
    "postgres-orders": PostgresOrders,
    "mariadb": MariaDBAccounts,
    "sqlite": SqliteAccounts,
}
