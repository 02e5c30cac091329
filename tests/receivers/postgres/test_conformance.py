"""Conformance tests for PostgresReceiver, sync and async."""

import asyncio
import contextlib
import functools
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any, ClassVar

import pytest

from tests.receivers.tools.variant import Variant
from zkfence_receivers import AlreadyApplied, PostgresReceiver, Reply, Stamp, aio
from zkfence_receivers._sql._lost_responses import BlockRequest
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance
from zkfence_receivers.testing import LocalPostgres
from zkfence_receivers.words import Action

Execute = Callable[[str, tuple[object, ...]], object]
UNSUPPORTED_HOOKS = {"plant_older_mark": "there has been no earlier format"}
PUT = "INSERT INTO {}.data VALUES (%s, %s) ON CONFLICT (resource) DO UPDATE SET data = excluded.data"


class PostgresHarness(Harness):
    """Conformance harness that uses a dedicated schema."""

    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self, server: LocalPostgres) -> None:
        self._server = server
        self._schema = f"t_{uuid.uuid4().hex[:12]}"
        self._connection = server.connect(autocommit=True)
        self._sql(PostgresReceiver.migration(schema=self._schema))

    def _sql(self, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
        cursor = self._connection.execute(statement.replace("{}", self._schema), parameters or None)
        return cursor.fetchall() if cursor.description else []

    def close(self) -> None:
        self._connection.close()

    def open(self) -> PostgresReceiver | aio.Receiver:
        return self.opener()()

    def opener(self) -> Callable[[], PostgresReceiver | aio.Receiver]:
        return functools.partial(PostgresReceiver, self._server.dsn, schema=self._schema)

    def data(self, resource: str) -> bytes | None:
        rows = self._sql("SELECT data FROM {}.data WHERE resource = %s", resource)
        return rows[0][0] if rows else None

    def plant(self, resource: str, data: bytes) -> None:
        self._sql(PUT, resource, data)

    def forget(self, resource: str) -> None:
        self._sql("DELETE FROM {}.data WHERE resource = %s", resource)
        self._sql("DELETE FROM {}.marks WHERE resource = %s", resource)

    def restart(self) -> None:
        self._server.kill()
        self._server.restart()
        self._connection.close()
        self._connection = self._server.connect(autocommit=True)

    def set_mark_version(self, resource: str, version: int) -> None:
        self._sql("UPDATE {}.marks SET v = %s WHERE resource = %s", version, resource)

    def corrupt_mark(self, resource: str) -> None:
        self._sql("UPDATE {}.marks SET lock = '100%%' WHERE resource = %s", resource)

    def resets(self, resource: str) -> Sequence[str]:
        rows = self._sql("SELECT record FROM {}.resets WHERE resource = %s ORDER BY id", resource)
        return [record for (record,) in rows]

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        self._sql("ALTER TABLE {}.data ADD CONSTRAINT small CHECK (octet_length(data) <= 250000)")
        try:
            yield
        finally:
            self._sql("ALTER TABLE {}.data DROP CONSTRAINT small")

    def change(self, receiver: Any, resource: str, stamp: Stamp, payload: bytes) -> Reply | None:
        request = BlockRequest(resource, Action.CHANGE, stamp, payload)
        try:
            with self.block(receiver, request) as execute:
                execute(PUT.replace("{}", self._schema), (resource, payload))
        except AlreadyApplied:
            return Reply(duplicate=True)
        return None

    @contextlib.contextmanager
    def block(self, receiver: PostgresReceiver, request: BlockRequest) -> Iterator[Execute]:
        with receiver._block([request], "READ COMMITTED") as connection:
            yield connection.execute


class AsyncHarness(PostgresHarness):
    def opener(self) -> Callable[[], aio.Receiver]:
        return functools.partial(aio.PostgresReceiver, self._server.dsn, schema=self._schema)

    def change(self, receiver: Any, resource: str, stamp: Stamp, payload: bytes) -> Reply | None:
        async def block() -> None:
            request = BlockRequest(resource, Action.CHANGE, stamp, payload)
            async with (
                aio.PostgresReceiver(self._server.dsn, schema=self._schema) as store,
                store._block([request], "READ COMMITTED") as connection,
            ):
                await connection.execute(PUT.replace("{}", self._schema), [resource, payload])

        try:
            asyncio.run(block())
        except AlreadyApplied:
            return Reply(duplicate=True)
        return None


class TestPostgres(ReceiverConformance):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, zkfence_postgres: LocalPostgres) -> Iterator[Harness]:
        with contextlib.closing(PostgresHarness(zkfence_postgres)) as harness:
            yield harness


@pytest.mark.slow
class TestPostgresForAsyncio(Variant):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, zkfence_postgres: LocalPostgres) -> Iterator[Harness]:
        with contextlib.closing(AsyncHarness(zkfence_postgres)) as harness:
            yield harness
