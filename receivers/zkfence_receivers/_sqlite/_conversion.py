"""Decides whether the receiver may switch a database to WAL mode.

The switch is permanent, and a backup job that copies only the database file then misses recent commits without any
error. So if a database already holds another program's data, its owner must make the switch.
"""

import sqlite3
from typing import Final

from . import _tables
from ._errors import code_of

OWNER_MUST_CONVERT: Final = (
    "it has rows and a rollback journal, but the receiver needs WAL mode, in which a copy of the database file misses "
    "recent commits. Nothing was changed. Make your backups with VACUUM INTO, and then run "
    "`PRAGMA journal_mode = WAL` on the database once. See `zkfence docs sqlite`"
)
_TABLES: Final = "SELECT name, rootpage FROM main.sqlite_master WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
# FTS5 and R*Tree keep their data in ordinary tables. Those with these suffixes have rows even if there is no data.
_METADATA_SUFFIXES: Final = ("_config", "_data", "_node")


def owner_must_convert(connection: sqlite3.Connection) -> bool:
    """Return whether the database is not in WAL mode, has rows, and has never been used by a receiver.

    One that a receiver has used has a rollback journal after a restore, because VACUUM INTO does not copy the mode.
    zkfence's tables alone do not show such use, because a migration tool may have created them.
    """
    with connection:
        connection.execute("BEGIN")  # another worker may be converting and filling a new database
        tables = dict(connection.execute(_TABLES).fetchall())
        [mode] = connection.execute("PRAGMA main.journal_mode").fetchone()
        if mode == "wal" or _tables.WITNESS in _tables.objects(connection):
            return False
        virtual = {name for name, root_page in tables.items() if not root_page}
        metadata = {"zkfence_format", *(name + suffix for name in virtual for suffix in _METADATA_SUFFIXES)}
        filled = {name for name in tables.keys() - virtual - metadata if _may_have_rows(connection, name)}
        return bool(filled) and filled.isdisjoint(_tables.TABLES)


def _may_have_rows(connection: sqlite3.Connection, table: str) -> bool:
    quoted = table.replace('"', '""')
    try:
        return bool(connection.execute(f'SELECT 1 FROM main."{quoted}" LIMIT 1').fetchall())  # noqa: S608  # quoted
    except sqlite3.OperationalError as error:
        if code_of(error) != sqlite3.SQLITE_ERROR:
            raise
        return True  # reading it needs a collation or function that only the application defines
