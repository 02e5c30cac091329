"""Reports errors that occur during or after a block's commit, so that the caller does not repeat the block."""

from __future__ import annotations

import traceback
from typing import Final

from ..words import ReceiverError, TransactionEnded, ZkfenceError

_DATABASE_MODULES: Final = tuple(
    f"{name}."
    for name in ("sqlalchemy", "django.db.utils", "psycopg", "psycopg2", "asyncpg", "pymysql", "MySQLdb", "sqlite3")
)


def report_commit(error: BaseException, ended: TransactionEnded) -> None:
    """Report that the block has committed, although ``error`` was raised. ``ended`` is the error that states this.

    Callers take zkfence's and the database's errors for a rollback, and would repeat the block, so ``ended`` is raised
    in their place. Any other error only gets it as a note, so that the program can still catch its own exceptions.
    """
    packages = (frame.f_globals.get("__package__") for frame, _ in traceback.walk_tb(error.__traceback__))
    # asyncpg raises a plain OSError if it cannot connect, so only the traceback shows that it is a database error.
    if isinstance(error, OSError) and "asyncpg" in packages:
        raise ended from error
    if _reports_outcome(error):
        raise ended from error
    error.add_note(str(ended))


def note_interrupted_commit(error: BaseException, resource: str) -> None:
    """Add a note if ``error``, raised while a block was committing, is a cancellation or comes from a signal."""
    if not (_reports_outcome(error) or isinstance(error, TypeError)):
        error.add_note(f"{resource!r}: the block was interrupted while committing, so it may have been committed")


def used_after_block() -> ReceiverError:
    """Return the error for a statement on the connection of a block that has ended. It is not a driver's error, because
    programs take those for a rollback and retry, while the block may have committed.
    """
    return ReceiverError(
        "",
        "nothing was sent, because this connection's transaction() block has ended. Move the statement into the block. "
        "Wait for all tasks and threads that use the connection before leaving it, for example with asyncio.TaskGroup",
    )


def _reports_outcome(error: BaseException) -> bool:
    modules = (f"{kind.__module__}." for kind in type(error).__mro__)
    return isinstance(error, ZkfenceError) or any(name.startswith(_DATABASE_MODULES) for name in modules)
