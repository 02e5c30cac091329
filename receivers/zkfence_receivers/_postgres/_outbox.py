"""The PostgreSQL backend of `Outbox`. Its table is defined in ``_schema``."""

from __future__ import annotations

from typing import Any, Final

import psycopg
from psycopg.rows import tuple_row

from ._errors import translate
from ._receiver import PostgresReceiver
from ._receiver_async import PostgresReceiver as AsyncReceiver
from ._schema import from_ascii, to_ascii
from ._steps import Row

_ADD: Final = """
    INSERT INTO {outbox} (key, resource, body)
    SELECT %s::uuid, m.resource, %b::bytea FROM {marks} AS m
    WHERE m.resource = %s AND m.xmin = pg_current_xact_id()::xid
    RETURNING 1"""


class OutboxBackend:
    fragments: Final = {
        "outbox": "{outbox}",
        "key": "o.key::text",
        "columns": "o.resource, o.body, o.tries::text, o.error, (o.due = 'infinity')::integer::text",
        # The planner always hashes an unnested array. A join or a plain subquery can become a quadratic nested loop.
        "blocked": "SELECT unnest(ARRAY(SELECT resource FROM {outbox} WHERE due IS NOT NULL))",
        "uuid": "%s::uuid",
        "now": "now()",
        "later": "coalesce(now() + %s::float8 * interval '1 second', 'infinity')",
    }
    errors: Final = psycopg.Error
    max_bytes: Final = None

    def __init__(self, store: PostgresReceiver | AsyncReceiver, relay: str) -> None:
        self._store = store
        self._relay = relay

    def is_connection(self, value: object) -> bool:
        return isinstance(value, psycopg.Connection)

    def run_query(self, statement: str, *parameters: str | bytes | None) -> list[Row]:
        assert isinstance(self._store, PostgresReceiver)
        protocol = self._store._protocol
        return self._store._run(protocol.query(self._relay, protocol.tables.statement(statement, *parameters)))

    def execute(self, connection: Any, statement: str, *parameters: str | bytes | None) -> psycopg.Cursor[Any]:
        """Run a statement, bypassing the connection's cursor and row factories."""
        full = self._store._protocol.tables.statement(statement, *parameters)
        cursor = psycopg.Cursor(connection, row_factory=tuple_row)
        return cursor.execute(full.query, full.parameters, prepare=False)

    def add(self, connection: Any, resource: str, key: str, body: bytes) -> bool:
        try:
            # In pipeline mode, rowcount is not available yet, whereas fetchone() waits for the result.
            return self.execute(connection, _ADD, key, body, to_ascii(resource)).fetchone() is not None
        except psycopg.ProgrammingError as error:
            raise translate(resource, error) from error

    async def async_add(self, connection: Any, resource: str, key: str, body: bytes) -> bool:
        full = self._store._protocol.tables.statement(_ADD, key, body, to_ascii(resource))
        cursor = psycopg.AsyncCursor(connection, row_factory=tuple_row)
        try:
            await cursor.execute(full.query, full.parameters, prepare=False)
            return await cursor.fetchone() is not None
        except psycopg.ProgrammingError as error:
            raise translate(resource, error) from error

    def resource_of(self, column: bytes) -> str:
        return from_ascii(column.decode())
