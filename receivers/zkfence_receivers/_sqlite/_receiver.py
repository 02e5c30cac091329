"""SqliteReceiver: the contract in an SQLite database."""

from __future__ import annotations

import os
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, Literal, TypeVar

from .._open_blocks import OpenBlock
from .._orm import warning_of_orm_writes
from .._receiver import ABSENT, EXISTED, Handle, Receiver, Reply, Request, Reset
from .._telling import telling
from ..words import (
    CLAIMS,
    Action,
    AlreadyApplied,
    Claimant,
    Mark,
    OutcomeUnknown,
    ReceiverError,
    Stamp,
    Stamps,
    TransactionEnded,
    Verdict,
    check_name,
    with_reply,
)
from . import _tables
from ._authorizer import Authorizer
from ._connections import BorrowedConnection, Connections, WriteTransaction
from ._database import Database, Prepare
from ._errors import has_not_committed, translated

T = TypeVar("T")

# A savepoint is gone once its transaction has ended, in whatever way.
_BEGIN_BLOCK: Final = "SAVEPOINT zkfence_block"
_END_BLOCK: Final = "RELEASE zkfence_block"


class SqliteReceiver(Receiver):
    """Keeps marks and data in an SQLite database, which may be the user's own, beside his tables.

    ::

        store = SqliteReceiver("/srv/reports.db")
        with lock as grant:
            report = store.claim("report-7", grant)
            report.write(b"…")
            with report.transaction() as connection:  # or your own SQL, under the same mark
                connection.execute("UPDATE stock SET amount = amount - 1 WHERE item = ?", (7,))

    ``path``: the database file; it is made if only its folder exists, and so are the four tables (see `migration`).
    It is put into WAL mode and stays there, and the receiver's own connections run with ``synchronous`` at FULL or
    more: what was acknowledged survives kill -9 and power loss, on a local file system that keeps its own promises.
    Where that cannot be had, `UnsafeStore` is raised when the receiver is made: a database in memory, one that can only
    be read, a network file system (as far as it can be told), a journal mode that stays otherwise. Your other
    connections to the file should say ``PRAGMA synchronous = FULL`` too, for their own sake.

    A database has one writer at a time, whatever the resource: requests wait for each other, ``lock_timeout`` seconds
    at most, then `StoreBusy` is raised, with the process that has it where that can be found out. A process that is
    stopped in a transaction keeps all others waiting, a dead one does not. Reads wait for nobody.

    ``on_connect`` gets each connection that a `SqliteHandle.transaction` block will use, before its transaction: for
    ``PRAGMA foreign_keys``, functions, a ``row_factory``.
    ``durability="asserted"``: you know better, the kind of the file system is not looked at.

    Threads may share a receiver; each process has its own connections. A fork closes them before: a child that was
    forked outside of transaction() blocks may go on with the receiver. One that was forked while *other* connections
    of yours to the file were open must not use the database at all: a rule of SQLite's.

    Errors beside those of the base class: `StoreFailed` where SQLite refused (disk full, damaged file) and nothing was
    applied, or where the file was replaced under it; `OutcomeUnknown` where a commit failed too late to say. Those of
    ``sqlite3`` only come from your own SQL.

    A context manager: `close` closes the connections.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        lock_timeout: float = 10.0,
        on_connect: Prepare | None = None,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        if not 0 <= lock_timeout <= threading.TIMEOUT_MAX:
            raise ValueError(f"lock_timeout is a number of seconds from 0 on, not {lock_timeout!r}")
        if durability not in ("verify", "asserted"):
            raise ValueError(f"durability is 'verify' or 'asserted', not {durability!r}")
        self._on_connect = on_connect
        self._database = Database(path, lock_timeout)
        self._database.check_place(check_file_system=durability == "verify")
        self._connections = Connections(self._database)
        self._close = weakref.finalize(self, self._connections.close)
        place, deadline = self._database.path, self._deadline()
        with translated(place), BorrowedConnection(self._connections, place, deadline) as connection:
            self._database.make_tables(connection, deadline)

    @staticmethod
    def migration() -> str:
        """The SQL that makes the tables, for those who keep all of theirs in one place. A receiver carries it out
        itself where they are missing; to do so before, or twice, does no harm."""
        return _tables.MIGRATION

    def close(self) -> None:
        """Close the connections; later requests raise `StoreFailed`."""
        self._close()

    def claim(self, resource: str, grant: Claimant | Stamp) -> SqliteHandle:
        return SqliteHandle(self, resource, self._take(Action.CLAIM, resource, grant))

    def adopt(self, resource: str, grant: Claimant | Stamp) -> SqliteHandle:
        return SqliteHandle(self, resource, self._take(Action.ADOPT, resource, grant))

    def mark(self, resource: str) -> Mark | None:
        return self._read(check_name(resource, "resource"), _tables.look).mark

    def size(self, resource: str) -> int | None:
        """What `SqliteHandle.transaction` blocks have written is not counted."""
        return self._read(check_name(resource, "resource"), _tables.size_of)

    def perform(self, request: Request) -> Reply:
        resource = request.resource
        if request.action is Action.READ:
            seen = self._read(resource, partial(_tables.look, data=True))
            request.judge(seen.mark, data_present=seen.data_present)
            return Reply(data=seen.data, existed=seen.data_present)
        with translated(resource), self._writing(resource) as connection:
            if request.action is Action.WRITE and _tables.put_next_mark(connection, request):
                _tables.put_data(connection, resource, request.payload)
                _commit(connection, request)
                return Reply()
            seen = _tables.look(connection, resource)
            decision = request.judge(seen.mark, data_present=seen.data_present)
            mark = decision.mark
            assert mark is not None
            if decision.verdict is Verdict.DUPLICATE:
                _confirm(connection, request, mark)
                return Reply(existed=mark.reply == EXISTED, duplicate=True)
            if request.action is Action.WRITE:
                _tables.put_data(connection, resource, request.payload)
            elif request.action is Action.DELETE:
                _tables.delete_data(connection, resource)
                mark = with_reply(mark, request.stamp, EXISTED if seen.data_present else ABSENT)
            if mark != seen.mark:
                _tables.put_mark(connection, resource, mark)
            _commit(connection, request)
            return Reply(existed=seen.data_present)

    def put_reset(self, reset: Reset) -> None:
        resource = reset.resource
        with translated(resource), self._writing(resource) as connection:
            if _tables.look(connection, resource).mark != reset.before:
                raise ReceiverError(resource, f"{resource!r}: its mark has just changed; look at it again")
            _tables.put_reset(connection, reset)
            try:
                connection.execute("COMMIT")
            except sqlite3.Error as error:
                raise ReceiverError(
                    resource, f"{resource!r}: whether its mark was reset is unknown ({error}); look at it again"
                ) from error

    @contextmanager
    def transaction(self, request: Request) -> Iterator[sqlite3.Connection]:
        """What `SqliteHandle.transaction` does, with its request, which no handle has sent before. Not for users.

        Raises `AlreadyApplied` instead of running the block of a request that was applied before.
        """
        resource = request.resource
        with self._writing(resource, users=True) as connection:
            with translated(resource):
                seen = _tables.look(connection, resource)
                decision = request.judge(seen.mark, data_present=seen.data_present)
            if decision.verdict is Verdict.DUPLICATE:
                raise AlreadyApplied(resource, request.stamp)
            assert decision.mark is not None
            with translated(resource):
                _tables.put_mark(connection, resource, decision.mark)  # first, so whoever commits, commits it too
                connection.execute(_BEGIN_BLOCK)
            with (
                OpenBlock(resource, connection),
                warning_of_orm_writes(resource),
                Authorizer.over(connection, resource),
                connection.of_user(),
            ):
                yield connection
            with translated(resource):
                try:
                    connection.execute(_END_BLOCK)
                except sqlite3.OperationalError as error:  # the guard was taken off
                    connection.rollback()
                    raise _ended(request, seen.mark, decision.mark, _tables.look(connection, resource).mark) from error
                _commit(connection, request)

    def _read(self, resource: str, question: Callable[[sqlite3.Connection, str], T]) -> T:
        deadline = self._deadline()
        with translated(resource), BorrowedConnection(self._connections, resource, deadline) as connection:
            self._database.check_files(resource, connection)
            return self._database.retry(lambda: question(connection, resource), resource, deadline)

    def _writing(self, resource: str, *, users: bool = False) -> WriteTransaction:
        self._not_in_a_block(resource)
        prepare = (self._on_connect or _leave_alone) if users else None
        return WriteTransaction(self._connections, self._database, resource, self._deadline(), prepare)

    def _not_in_a_block(self, resource: str) -> None:
        """What the same grant does in its block is told by its turn (`TurnHeld`); this is for other grants."""
        if self._connections.write_lock.is_mine:
            raise ReceiverError(
                resource,
                f"{resource!r}: this thread is inside a transaction() block, which has the whole database locked, so "
                "another change would wait for itself. Nothing was changed. Use the block's connection, or wait for "
                "the block's end",
            )

    def _deadline(self) -> float:
        return time.monotonic() + self._database.lock_timeout


class SqliteHandle(Handle):
    """`Handle` for `SqliteReceiver`: adds `transaction`."""

    def __init__(self, receiver: SqliteReceiver, resource: str, stamps: Stamps) -> None:
        super().__init__(receiver, resource, stamps)
        self._store = receiver

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Your own SQL, in one transaction with the check of the mark: either all of it is committed, durably and
        under this grant's token, or nothing.

        The block gets an ``sqlite3.Connection`` of its own, in a transaction that has the write lock: nobody else
        changes anything in the database until the block ends, so keep it short. A clean exit commits; an exception
        rolls back and goes on. For this resource it counts as a write; it does not touch what `Handle.write` keeps.

        The transaction belongs to the receiver. COMMIT, ROLLBACK and BEGIN, also in the form of the connection's
        methods or of ``executescript``, are denied: `TransactionEnded`. So are ATTACH, PRAGMAs that set something (see
        ``on_connect`` of `SqliteReceiver`) and changes of zkfence's own tables: `StoreFailed`. A block that tried is
        rolled back, even if it went on. SAVEPOINT works. A session of SQLAlchemy works, too::

            engine = create_engine("sqlite://", creator=lambda: connection, poolclass=StaticPool,
                                   skip_autocommit_rollback=True)  # SQLAlchemy 2.0.43 or newer
            with engine.connect() as outer:
                outer.begin()
                with Session(outer, join_transaction_mode="create_savepoint") as session:
                    …
                    session.commit()

        In the block this thread makes no other change through the receiver: `TurnHeld` for the same grant,
        `ReceiverError` for others. Reads are served, as of before the block. The connection is of no use after the
        block, nor in another thread.

        Raises what every change raises, before the block; at its end `OutcomeUnknown` where the commit failed too late
        to say. Errors of ``sqlite3`` come from your own SQL.
        """
        self._stamps.check()
        with self._stamps.turn:
            # Tasks that share a stamp use the same numbers for different blocks.
            nonce = os.urandom(16) if self._stamps._may_collide else b""
            request = Request(self.resource, Action.CHANGE, self._stamps.take(), nonce, claimed=True)
            told = telling(self._store, self.resource, request.action, request.stamp)
            with told, self._store.transaction(request) as connection:
                yield connection


def _leave_alone(connection: sqlite3.Connection) -> None:
    """What ``on_connect`` is by default."""


def _confirm(connection: sqlite3.Connection, request: Request, mark: Mark) -> None:
    """Make durable what an earlier copy of the request has done.

    It can be seen, and yet be in memory only: where its process was killed, or its disk failed, just before the log was
    synced, and the next one to open the database found it in the log. Only a commit syncs the log.
    """
    try:
        _tables.put_mark(connection, request.resource, mark)
        connection.execute("COMMIT")
    except sqlite3.Error as error:
        reason = f"it can be seen, but could not be made durable: {error}"
        raise OutcomeUnknown(request.resource, request.stamp, reason, claiming=request.action in CLAIMS) from error


def _ended(request: Request, before: Mark | None, after: Mark, found: Mark | None) -> ReceiverError:
    """For a block that has ended its transaction: the mark tells in what way."""
    if found not in (before, after) or request.stamp.op is None:
        return OutcomeUnknown(
            request.resource,
            request.stamp,
            "the block has ended its transaction by hand, and the mark does not show how",
            block=True,
        )
    return TransactionEnded(request.resource, committed=found == after)


def _commit(connection: sqlite3.Connection, request: Request) -> None:
    try:
        connection.execute("COMMIT")
    except sqlite3.Error as error:
        if has_not_committed(error):
            raise
        raise OutcomeUnknown(
            request.resource, request.stamp, f"the commit failed: {error}", claiming=request.action in CLAIMS
        ) from error
