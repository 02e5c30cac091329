"""What an `Outbox` needs of SQLite: its table, made at the first use, and the SQL that is SQLite's alone."""

from __future__ import annotations

import sqlite3
from typing import Any, Final

from .._sql._open_blocks import resources_fenced_by
from ..words import decode_component, encode_component
from ._receiver import SqliteReceiver

# ``sent``: when that was done. ``due``: when sending it has failed, the time of the next try, 'infinity' (which comes
# after all digits) where it was set aside. Times are UTC.
_TABLE: Final = (
    """
    CREATE TABLE IF NOT EXISTS main.zkfence_outbox (
        id INTEGER PRIMARY KEY,
        key TEXT NOT NULL UNIQUE,
        resource TEXT NOT NULL,
        body BLOB NOT NULL,
        added TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP,
        tries INTEGER NOT NULL DEFAULT 0,
        error TEXT,
        due TEXT,
        sent TEXT,
        answer BLOB
    )""",
    "CREATE INDEX IF NOT EXISTS main.zkfence_outbox_waiting ON zkfence_outbox (id) WHERE sent IS NULL",
    "CREATE INDEX IF NOT EXISTS main.zkfence_outbox_failed ON zkfence_outbox (resource) WHERE due IS NOT NULL",
)
_ADD: Final = "INSERT INTO main.zkfence_outbox (key, resource, body) VALUES (%s, %s, %s)"


class Database:
    words: Final = {
        "outbox": "main.zkfence_outbox",
        "key": "o.key",
        "columns": "o.resource, o.body, o.tries, o.error, o.due = 'infinity'",
        "blocked": "SELECT resource FROM main.zkfence_outbox WHERE due IS NOT NULL",
        "uuid": "%s",
        # With milliseconds: in whole seconds, the next try could be due at once.
        "now": "strftime('%Y-%m-%d %H:%M:%f', 'now')",
        "later": "coalesce(strftime('%Y-%m-%d %H:%M:%f', 'now', %s || ' seconds'), 'infinity')",
    }
    errors: Final = sqlite3.Error
    most_bytes: Final = None

    def __init__(self, store: SqliteReceiver, relay: str) -> None:
        """``relay``: the resource that it claims, for errors."""
        self._store = store
        self._relay = relay

    def is_connection(self, thing: object) -> bool:
        return isinstance(thing, sqlite3.Connection)

    def ask(self, statement: str, *parameters: str | bytes | None) -> list[tuple[Any, ...]]:
        def question(connection: sqlite3.Connection, _: str) -> list[tuple[Any, ...]]:
            self._make_table(connection)
            return self.execute(connection, statement, *parameters).fetchall()

        return self._store._read(self._relay, question)

    def execute(self, connection: Any, statement: str, *parameters: str | bytes | None) -> sqlite3.Cursor:
        cursor = sqlite3.Cursor(connection)
        cursor.row_factory = None  # whatever the user's connection makes of its own rows
        return cursor.execute(statement.replace("%s", "?"), parameters)

    def add(self, connection: Any, resource: str, key: str, body: bytes) -> bool:
        if resource not in resources_fenced_by(connection) or not connection.in_transaction:
            return False
        self._make_table(connection)
        self.execute(connection, _ADD, key, encode_component(resource), body)
        return True

    def resource_of(self, column: str) -> str:
        return decode_component(column)

    def _make_table(self, connection: sqlite3.Connection) -> None:
        for statement in _TABLE:
            self.execute(connection, statement)
