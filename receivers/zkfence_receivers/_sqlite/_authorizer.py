"""Authorizer: keeps a user's own SQL inside the transaction that it was given."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from ..words import ReceiverError, StoreFailed, TransactionEnded
from ._tables import TABLES

# With an argument they tell something, or change something that the transaction takes back.
_PRAGMAS: Final = frozenset(
    {
        "application_id",
        "defer_foreign_keys",
        "foreign_key_check",
        "foreign_key_list",
        "index_info",
        "index_list",
        "index_xinfo",
        "integrity_check",
        "quick_check",
        "table_info",
        "table_list",
        "table_xinfo",
        "user_version",
    }
)
_READS: Final = frozenset({sqlite3.SQLITE_READ, sqlite3.SQLITE_SELECT, sqlite3.SQLITE_FUNCTION})


class _Denied(NamedTuple):
    """What the block did, and whether that was to end its transaction."""

    what: str
    ends: bool = False


class Authorizer:
    """An authorizer that remembers what it had to deny.

    Statements that end the transaction are denied before they run. One that SQLite itself ended (``INSERT OR
    ROLLBACK``, a full disk) leaves a connection that commits each further statement by itself: so then everything is
    denied.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._process = os.getpid()
        self.denied: _Denied | None = None

    @classmethod
    @contextmanager
    def over(cls, connection: sqlite3.Connection, resource: str) -> Iterator[None]:
        """For the time of a user's block. Raises `TransactionEnded` where he tried to leave the transaction, and
        `StoreFailed` where he tried what undermines it, whether or not he let the error of it pass; the transaction is
        to be rolled back then. Where the transaction is over and he did nothing after it, nothing is raised."""
        guard = cls(connection)
        connection.set_authorizer(guard._authorize)
        try:
            yield
        except Exception as error:
            if guard.denied is None or not _is_of_sqlite(error):
                raise
            raise guard._broken(resource) from error
        finally:
            with suppress(sqlite3.Error):  # he has closed it
                connection.set_authorizer(None)
        try:
            left = guard._objection(sqlite3.SQLITE_SELECT, None, None) if connection.in_transaction else None
        except sqlite3.ProgrammingError:
            left = _Denied("closed its connection", ends=True)
        guard.denied = guard.denied or left
        if guard.denied is not None:
            raise guard._broken(resource)

    def _authorize(
        self, action: int, first: str | None, second: str | None, database: str | None, trigger: str | None
    ) -> int:
        reason = self._objection(action, first, second)
        if reason is None:
            return sqlite3.SQLITE_OK
        self.denied = self.denied or reason
        return sqlite3.SQLITE_DENY

    def _objection(self, action: int, first: str | None, second: str | None) -> _Denied | None:
        if os.getpid() != self._process:
            return _Denied("continued in a forked process")
        if not self._connection.in_transaction:
            return _Denied("continued after SQLite had rolled its transaction back", ends=True)
        if action in _READS:
            return None
        if action == sqlite3.SQLITE_TRANSACTION:
            return _Denied(f"executed {first}", ends=True)
        if action in (sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_DETACH):
            return _Denied("attached or detached a database")
        if action == sqlite3.SQLITE_PRAGMA:
            name = (first or "").lower()
            return None if second is None or name in _PRAGMAS else _Denied(f"changed the setting {name}")
        if not TABLES.isdisjoint({(first or "").lower(), (second or "").lower()}):
            return _Denied("changed zkfence's own tables")
        return None

    def _broken(self, resource: str) -> ReceiverError:
        assert self.denied is not None
        message = (
            f"{resource!r}: the transaction() block {self.denied.what}, and was rolled back. The receiver begins and "
            "commits the transaction; use SAVEPOINT for a partial rollback"
        )
        if self.denied.ends:
            return TransactionEnded(resource, committed=False, message=message)
        return StoreFailed(resource, message)


def _is_of_sqlite(error: Exception) -> bool:
    """Whether it is an error of SQLite's, or of SQLAlchemy that stands for one."""
    return isinstance(error, sqlite3.Error) or isinstance(error.__cause__, sqlite3.Error)
