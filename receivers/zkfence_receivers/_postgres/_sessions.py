"""Keeps a reused connection tied to one block at a time, and to a server that accepts writes."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from typing import Final, Generic, NoReturn, TypeVar
from weakref import WeakSet

import psycopg

from .._sql._after_commit import used_after_block
from .._sql._open_blocks import unwrapped
from ._settings import PostgresSettings
from ._steps import AsyncConnection, Connection, Row, Send, Statement, begin_mode

C = TypeVar("C", "Connection", "AsyncConnection")
L = TypeVar("L")

# Seconds after which a connection is replaced. After a switchover, the address leads to another server, and an open
# connection may show no sign of that. This bounds how long the receiver stays on the old one.
LIFETIME: Final = 300.0
# Connections to a standby, or to a database that an operator has *frozen* with default_transaction_read_only. They are
# not reused, because they would stay read-only after the address has moved or the freeze has ended. They are detected
# by a query or an error, because poolers cache the parameters that the server reports.
READ_ONLY: Final[WeakSet[Connection | AsyncConnection]] = WeakSet()
ON_PRIMARY: Final = b"/*NO LOAD BALANCE*/ "  # Pgpool-II's prefix for a query that must not go to a standby
_IS_READ_ONLY: Final = b"pg_is_in_recovery() OR current_setting('default_transaction_read_only')::boolean"
PROBE: Final = Send((Statement(ON_PRIMARY + b"SELECT pg_backend_pid(), " + _IS_READ_ONLY),))
# Undoes a block's SET ROLE when the transaction commits. It resets the session's role, and sets the block's role again
# for this transaction only, so that deferred triggers still run with it. The replication role is only read, because
# resetting it requires a privilege. If it is "replica", `RESET_ROLE` runs after the block, and the connection is closed
# if that fails.
ROLE_AT_COMMIT: Final = b"""set_config('role', current_setting('role') || left(set_config('role', NULL, false), 0),
    true), current_setting('session_replication_role')"""
_RESET: Final = b"""RESET SESSION AUTHORIZATION; RESET ROLE; SELECT set_config(name, NULL, false) FROM pg_settings
    WHERE current_setting('session_replication_role') = 'replica'
        AND name = 'session_replication_role' AND source = 'session'"""
RESET_ROLE: Final = Send((Statement(_RESET),), autocommit=True)
# psycopg's state that a block may leave unfinished, and that must not reach the next one.
_NOT_CARRIED: Final = ("_pipeline", "_num_transactions", "_tpc", "_autocommit", "_begin_statement", "_closed", "_pool")

_holding: Final[ContextVar[object]] = ContextVar("zkfence_single_connection", default=False)


@dataclass(slots=True)
class Turn(Generic[L]):
    """Serializes the use of a single connection by all its receivers. ``holder`` is a thread or a task."""

    lock: L
    holder: object = None
    _id: object = None

    def begin(self, me: object) -> None:
        self.holder, self._id = me, object()
        _holding.set(self._id)  # tasks that the holder starts inherit it

    def timeout_for(self, me: object, settings: PostgresSettings) -> float:
        """Return how long the thread or task ``me`` may wait for the connection.

        The holder itself would wait forever. A task that the holder has started may be one that its block is waiting
        for. It must give up before ``idle_timeout``, when the server would terminate the block's session.
        """
        if self.holder == me:
            return 0
        return settings.idle_timeout / 2 if _holding.get() is self._id else settings.lock_timeout


def note_probe(connection: Connection | AsyncConnection, row: Row) -> bool:
    """Record the result of `PROBE`, and return whether the connection has a dedicated server process.

    A transaction pooler reports a fake backend PID. Behind one, a prepared statement could run in another session, or
    resolve to another client's statement.
    """
    pid, read_only = row
    if read_only == b"t":
        READ_ONLY.add(connection)
    return pid == b"%d" % connection.info.backend_pid


def session_user(connection: Connection | AsyncConnection) -> bytes:
    return connection.pgconn.parameter_status(b"session_authorization") or b""


def alias_of(connection: C) -> C:
    """Return a second object for the same connection, which `block_mode` can disable when the block ends.

    It shares the original's prepared statements. It also shares its lock, so that the receiver waits for a statement
    that is in flight on the alias.
    """
    alias = object.__new__(connection.__class__)
    _copy_attributes(unwrapped(connection), alias)
    return alias


def _copy_attributes(source: object, target: object, skipped: tuple[str, ...] = ()) -> None:
    target.__dict__ = vars(source) | {name: vars(target)[name] for name in skipped if name in vars(target)}
    for name, value in state[1].items() if isinstance(state := object.__getstate__(source), tuple) else ():  # __slots__
        object.__setattr__(target, name, value)


@contextlib.contextmanager
def block_mode(lent: Connection | AsyncConnection, connection: object) -> Generator[None, None, None]:
    """Run the user's block on ``lent``, the connection object that the block receives.

    If that is an alias of ``connection`` (see `alias_of`), it and its cursors are disabled afterwards. Without that, a
    task that outlives its block could add statements to the transaction of the next one.
    """
    try:
        with begin_mode(lent, "READ ONLY") if hasattr(lent, "pgconn") else contextlib.nullcontext():
            yield
    finally:
        if lent is not connection:
            _copy_attributes(lent, unwrapped(connection), _NOT_CARRIED)
            lent.__class__ = _ended(lent.__class__)  # type: ignore[arg-type]


@cache
def _ended(kind: type) -> type:
    """Return the subclass that a block's connection object gets when the block ends. It rejects all I/O.

    psycopg performs all I/O through ``wait``, so results that were already fetched stay readable. Programs call
    ``commit()`` and ``rollback()`` out of habit, so those do nothing, as on any idle connection.
    """

    def reject(*arguments: object, **options: object) -> NoReturn:
        raise used_after_block()

    async def ignore_async(self: object) -> None:
        """Do nothing. This must be a coroutine function, not just return an awaitable.

        `Outbox.add` recognizes an asyncio connection by whether its ``commit`` is a coroutine function.
        """

    ignore = ignore_async if issubclass(kind, psycopg.AsyncConnection) else lambda self: None
    # If the session has been closed since, _check_connection_ok would raise OperationalError before any I/O.
    methods = {"wait": reject, "_check_connection_ok": reject, "commit": ignore, "rollback": ignore}
    return type(f"Ended{kind.__name__}", (kind,), {"closed": True, "__slots__": (), **methods})
