"""What the protocol asks of a connection, for whoever carries it out, a thread or a task.

The protocol is a generator. It yields a `Step`, is sent the results, or has thrown at it what went wrong: an SQL error
of psycopg's (the server has refused, and lives), `Lost` or `Unreachable`. `drive` of `_connections` runs it.
"""

from __future__ import annotations

import select
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, TypeVar

import psycopg
from psycopg.pq import TransactionStatus

from .._sql._lost_responses import Lost
from .._sql._orm import AUTOCOMMIT, WRONG_DRIVER

T = TypeVar("T")
Row: TypeAlias = "list[bytes | None]"
Connection: TypeAlias = "psycopg.Connection[Any]"
AsyncConnection: TypeAlias = "psycopg.AsyncConnection[Any]"


@dataclass(frozen=True, slots=True)
class Statement:
    """SQL and its parameters. Its results come as raw bytes, so that nobody's converters stand between."""

    query: bytes
    parameters: tuple[str | bytes | None, ...] | None = None


COMMIT: Final = Statement(b"COMMIT")


@dataclass(frozen=True, slots=True)
class Result:
    """``tag`` is what the server says that it has done: ``UPDATE 1``."""

    rows: list[Row]
    tag: str

    @classmethod
    def of(cls, cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]) -> Result:
        raw = cursor.pgresult
        assert raw is not None
        rows = [[raw.get_value(row, column) for column in range(raw.nfields)] for row in range(raw.ntuples)]
        return cls(rows, (raw.command_status or b"").decode())


@dataclass(frozen=True, slots=True)
class Send:
    """Send these in one go. They begin a transaction, or go on with the one that there is.

    ``alone``: one statement that is a transaction of its own. ``commit``: these are its last. ``isolation``: the
    level of the transaction that they begin, instead of the connection's.
    """

    statements: tuple[Statement, ...]
    alone: bool = False
    commit: bool = False
    isolation: str | None = None


@dataclass(frozen=True, slots=True)
class Commit:
    """Run the statement ``check`` and, unless it fails, commit, in one round trip. If the transaction belongs to an
    outer one, only the check runs."""

    check: bytes

    def send(self, *, commit: bool = True) -> Send:
        return Send((Statement(self.check + b"; COMMIT" if commit else self.check),))


class Rollback:
    """End the transaction; nothing of it stays."""


class Restart(Rollback):
    """Roll back in order to begin again on the same connection."""


class Reconnect:
    """Leave the connection and take another one, made anew.

    With ``same_database``, an ORM's connection is replaced by one with its own parameters instead of the receiver's.
    """

    def __init__(self, *, same_database: bool = False) -> None:
        self.same_database = same_database


Step: TypeAlias = "Send | Commit | Rollback | Reconnect"
Steps: TypeAlias = Generator[Step, "list[Result]", T]


class LostWhileIdle(Lost):
    """The connection had broken before the step, while it was idle: nothing of it was sent."""


def check_alive(connection: Connection | AsyncConnection) -> None:
    """Raise `LostWhileIdle` where the server has said something on an idle connection: as a rule, that it has ended."""
    if connection.closed:
        raise LostWhileIdle(psycopg.OperationalError("the connection was closed before it was used"))
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    if poll.poll(0):
        raise LostWhileIdle(psycopg.OperationalError("the connection was closed while it was idle"))


def check_driver(connection: object, kind: type[Connection | AsyncConnection]) -> None:
    """Raises TypeError if the receiver cannot use an ORM's driver connection."""
    if not isinstance(connection, kind):
        wanted = "psycopg 3 (SQLAlchemy: postgresql+psycopg://)"
        raise TypeError(WRONG_DRIVER.format(wanted, type(connection).__module__))
    if connection.autocommit:
        raise TypeError(AUTOCOMMIT)


def status_of(connection: Connection | AsyncConnection) -> TransactionStatus:
    """``UNKNOWN`` where the connection is broken."""
    return TransactionStatus(connection.pgconn.transaction_status)


@contextmanager
def beginning(connection: Connection | AsyncConnection, mode: str) -> Generator[None, None, None]:
    """Make psycopg start transactions with ``BEGIN mode``.

    A user's block runs with READ ONLY, so the server rejects unfenced writes after an explicit COMMIT or ROLLBACK.

    There is no public way while a transaction is under way, and a setting of the server's session would stay with
    others behind a transaction pooler.
    """
    connection._begin_statement = f"BEGIN {mode}".encode()
    try:
        yield
    finally:
        connection._begin_statement = b""  # psycopg makes it anew, of what the connection is set to


def is_lost(connection: Connection | AsyncConnection) -> bool:
    """After an error. As good as lost is one where answers are still to come: a signal kept psycopg from them."""
    return connection.closed or status_of(connection) in (TransactionStatus.UNKNOWN, TransactionStatus.ACTIVE)


def driver_error(error: Exception) -> psycopg.Error | None:
    """psycopg's error, which SQLAlchemy's and Django's have in them."""
    cause = error if isinstance(error, psycopg.Error) else getattr(error, "orig", error.__cause__)
    return cause if isinstance(cause, psycopg.Error) else None
