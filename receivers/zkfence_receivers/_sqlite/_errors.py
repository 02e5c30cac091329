"""SQLite's errors in a receiver's words."""

from __future__ import annotations

import sqlite3
from types import TracebackType

from ..words import ReceiverError, StoreFailed, UnsafeStore


def translate(resource: str, error: sqlite3.Error | OverflowError) -> ReceiverError:
    """The error to raise where nothing was committed."""
    if isinstance(error, OverflowError):  # of Python's module, for what is larger than 2 GiB
        return StoreFailed(resource, f"{resource!r}: the value is too large for SQLite ({error}). Nothing was changed")
    if code_of(error) == sqlite3.SQLITE_READONLY:
        return UnsafeStore(
            resource,
            f"{resource!r}: the database is read-only ({error}), so nothing was changed. Give this user write "
            "permission on the file and its directory",
        )
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    return StoreFailed(resource, f"{resource!r}: SQLite rejected the request ({name}: {error}). Nothing was changed")


class translated:  # noqa: N801  # used as a function; a class since it is on the way of every request
    """Translates what a block raises that commits nothing."""

    def __init__(self, resource: str) -> None:
        self._resource = resource

    def __enter__(self) -> None:
        pass

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, sqlite3.Error | OverflowError):
            raise translate(self._resource, error) from error


def code_of(error: sqlite3.Error) -> int:
    """SQLite's primary result code; 0 where the error is one of Python's module."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def is_busy(error: sqlite3.Error) -> bool:
    return code_of(error) in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)


def has_not_committed(error: sqlite3.Error) -> bool:
    """Whether a commit that ended so is certain to have done nothing: where a deferred constraint is not met, or where
    the log could not be written, so that its last entry, the one that counts, is missing or torn. Where it could not be
    synced, nobody knows."""
    code = getattr(error, "sqlite_errorcode", 0)
    return code == sqlite3.SQLITE_IOERR_WRITE or code_of(error) in (sqlite3.SQLITE_CONSTRAINT, sqlite3.SQLITE_FULL)
