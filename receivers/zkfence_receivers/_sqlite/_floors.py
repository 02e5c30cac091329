"""Floors, which replace retired marks. A trigger enforces them for old versions. Both are created on first use."""

import sqlite3
from typing import Final

from ..words import Token
from ._tables import FLOORS, objects

_FLOOR: Final = "(SELECT max(token) FROM zkfence_floors WHERE instr(CAST(new.lock AS BLOB), CAST(prefix AS BLOB)) = 1)"
_CREATE: Final = (
    FLOORS,
    f"""CREATE TRIGGER IF NOT EXISTS main.zkfence_check_floor AFTER INSERT ON zkfence_marks BEGIN
        SELECT RAISE(ABORT, 'zkfence: stale token, below the floor of retired marks') WHERE new.token < {_FLOOR};
        UPDATE zkfence_marks SET written = {_FLOOR} - 1 WHERE resource = new.resource AND written IS NULL;
    END""",  # noqa: S608
)
_READ: Final = "SELECT prefix, token FROM main.zkfence_floors"
_RAISE: Final = (
    "INSERT INTO main.zkfence_floors VALUES (?1, ?2) ON CONFLICT (prefix) DO UPDATE SET token = max(token, ?2)"
)
_RETIRABLE: Final = """v = 1 AND instr(CAST(lock AS BLOB), CAST(?1 AS BLOB)) = 1 AND token < ?2
    AND NOT EXISTS (SELECT 1 FROM main.zkfence_data AS d WHERE d.resource = zkfence_marks.resource)"""
_COUNT: Final = f"SELECT count(*) FROM main.zkfence_marks WHERE {_RETIRABLE}"  # noqa: S608
_LAST: Final = """
SELECT max(resource) FROM (SELECT resource FROM main.zkfence_marks WHERE resource > ?1 ORDER BY resource LIMIT 1000)"""
_DELETE: Final = f"DELETE FROM main.zkfence_marks WHERE resource > ?3 AND resource <= ?4 AND {_RETIRABLE}"  # noqa: S608


def floors(connection: sqlite3.Connection) -> dict[str, Token]:
    """Return the floors by prefix. Raises `UnsafeStore` if the table of marks, data or floors was dropped.

    If the marks table was dropped and recreated empty, every resource looks new. Each request that finds no mark calls
    this function, so the check in `objects` fails that request before a stale token can be accepted.
    """
    if "zkfence_floors" not in objects(connection):
        return {}
    return {prefix: Token(token) for prefix, token in connection.execute(_READ)}


def raise_floor(connection: sqlite3.Connection, prefix: str, floor: Token) -> Token:
    # Call `objects` only for its check, which raises `UnsafeStore` if a table was dropped. Otherwise `_CREATE` would
    # recreate a dropped zkfence_floors as an empty table, and the loss of its floors would go unnoticed.
    objects(connection)
    for statement in _CREATE:
        connection.execute(statement)
    connection.execute(_RAISE, (prefix, int(floor)))
    return floors(connection)[prefix]


def delete_batch(connection: sqlite3.Connection, prefix: str, after: str) -> tuple[str | None, int]:
    """Scan one page of marks and delete the retirable ones. Return the next ``after`` and the number deleted."""
    [(last,)] = connection.execute(_LAST, (after,))
    return last, connection.execute(_DELETE, (prefix, int(floors(connection).get(prefix, 0)), after, last)).rowcount


def count_retirable(connection: sqlite3.Connection, prefix: str, floor: Token) -> int:
    return int(connection.execute(_COUNT, (prefix, int(floor))).fetchone()[0])
