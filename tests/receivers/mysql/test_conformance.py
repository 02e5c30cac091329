"""Conformance tests for MySQLReceiver."""

import contextlib
import functools
import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar

import pytest

from zkfence_receivers import AlreadyApplied, MySQLReceiver, Reply, Stamp
from zkfence_receivers._sql._lost_responses import BlockRequest
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance
from zkfence_receivers.testing import LocalMariaDB
from zkfence_receivers.words import Action

Execute = Callable[..., object]
UNSUPPORTED_HOOKS = {"plant_older_mark": "there has been no earlier format"}
PUT = "INSERT INTO zkfence_resources (resource, data) VALUES (%s, %s) ON DUPLICATE KEY UPDATE data = VALUES(data)"


class MySQLHarness(Harness):
    """Conformance harness that uses a dedicated database."""

    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self, server: LocalMariaDB) -> None:
        self._server = server
        self._database = f"t_{uuid.uuid4().hex[:12]}"
        with contextlib.closing(server.connect()) as connection:
            connection.cursor().execute(f"CREATE DATABASE {self._database}")
        self._connect()
        with MySQLReceiver(self._url) as receiver:
            receiver.migrate()

    def _connect(self) -> None:
        self._connection = self._server.connect(autocommit=True, database=self._database)

    @property
    def _url(self) -> str:
        return self._server.url_at(self._server.port, self._database)

    def _sql(self, statement: str, *parameters: object) -> Sequence[tuple[Any, ...]]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, parameters or None)
            return cursor.fetchall()

    def close(self) -> None:
        self._connection.close()

    def open(self) -> MySQLReceiver:
        return MySQLReceiver(self._url)

    def opener(self) -> Callable[[], MySQLReceiver]:
        return functools.partial(MySQLReceiver, self._url)

    def data(self, resource: str) -> bytes | None:
        rows = self._sql("SELECT data FROM zkfence_resources WHERE resource = %s", resource)
        return rows[0][0] if rows else None

    def plant(self, resource: str, data: bytes) -> None:
        self._sql(PUT, resource, data)

    def forget(self, resource: str) -> None:
        self._sql("DELETE FROM zkfence_resources WHERE resource = %s", resource)

    def restart(self) -> None:
        self._server.kill()
        self._server.restart()
        self._connect()

    def set_mark_version(self, resource: str, version: int) -> None:
        [(mark,)] = self._sql("SELECT mark FROM zkfence_resources WHERE resource = %s", resource)
        changed = json.dumps({**json.loads(mark), "v": version})
        self._sql("UPDATE zkfence_resources SET mark = %s WHERE resource = %s", changed, resource)

    def corrupt_mark(self, resource: str) -> None:
        self._sql("UPDATE zkfence_resources SET mark = SUBSTRING(mark, 2) WHERE resource = %s", resource)

    def resets(self, resource: str) -> Sequence[str]:
        rows = self._sql("SELECT record FROM zkfence_resets WHERE resource = %s ORDER BY id", resource)
        return [record.decode() for (record,) in rows]

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        self._sql("ALTER TABLE zkfence_resources ADD CONSTRAINT small CHECK (OCTET_LENGTH(data) <= 250000)")
        try:
            yield
        finally:
            self._sql("ALTER TABLE zkfence_resources DROP CONSTRAINT small")

    def change(self, receiver: Any, resource: str, stamp: Stamp, payload: bytes) -> Reply | None:
        request = BlockRequest(resource, Action.CHANGE, stamp, payload)
        try:
            with self.block(receiver, request) as execute:
                execute(PUT, resource, payload)
        except AlreadyApplied:
            return Reply(duplicate=True)
        return None

    @contextlib.contextmanager
    def block(self, receiver: MySQLReceiver, request: BlockRequest) -> Iterator[Execute]:
        with receiver._transactions.run([request], "REPEATABLE READ") as connection:
            yield lambda statement, *parameters: connection.cursor().execute(statement, parameters)


class TestMySQL(ReceiverConformance):
    stops, seeds = 20, range(3)
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, zkfence_mariadb: LocalMariaDB) -> Iterator[Harness]:
        with contextlib.closing(MySQLHarness(zkfence_mariadb)) as harness:
            yield harness
