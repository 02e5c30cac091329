"""PostgresReceiver: the contract on a PostgreSQL server."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from functools import partial
from typing import Any, Literal, TypeVar, overload

import psycopg

from .._delivery import BlockRequest
from .._health import RESOURCE, trial_claim
from .._open_blocks import OpenBlock
from .._orm import Claim, DjangoConnection, Joined, Session, orm_block, warning_of_orm_writes, watch_orms
from .._receiver import Handle, Receiver, Reply, Request, Reset
from .._telling import telling
from ..words import Action, Claimant, Mark, Stamp, Stamps, check_name
from ._connections import BorrowedConnection, Given, connections_of, drive
from ._joined import JoinedConnection
from ._lock import IsolationLevel, check_isolation_level
from ._protocol import Protocol
from ._schema import Tables
from ._settings import Durability, Settings
from ._steps import Connection, Steps, read_only_afterwards, status_of
from ._transaction import close_block, explain_error, join_block, open_block

T = TypeVar("T")
S = TypeVar("S", bound=Session | DjangoConnection)


class PostgresReceiver(Receiver):
    """Keeps marks and data in a PostgreSQL database (13 or newer), and fences your own SQL in `PostgresHandle`'s
    ``transaction()``.

    ::

        store = PostgresReceiver(pool)              # a ConnectionPool, a Connection or "host=… dbname=…"
        store.migrate()                             # once; or give the SQL of migration() to your own tool
        with lock as grant:
            report = store.claim("report-7", grant)
            report.write(b"…")
            with report.transaction() as conn:      # your own tables, under the same mark
                conn.execute("UPDATE …")

    A pool or a connection stays yours to close; of a conninfo string the receiver opens connections when it needs them,
    and closes them; a forked child has its own, but a pool or a connection of yours has to be made after the fork. One
    connection is shared by turns, by all receivers that have it: a request in the middle of a ``transaction()`` of the
    same thread is `StoreBusy`. Whatever your connections are set to (autocommit, row factories, isolation level), they
    are as before afterwards. A transaction pooler (PgBouncer) may stand in between: there is no session state.

    A request is one transaction that locks the resource's row in the table ``marks``, in the schema ``schema``. A
    worker that stands still in the middle of one is thrown out by the server after ``idle_timeout`` seconds; a request
    that finds the row locked waits for ``lock_timeout`` seconds, which have to be more, and is `StoreBusy` then. What
    the server's clock does not see (a worker that stands still in the middle of a COPY, or of a large result) is thrown
    out by a claim that has waited for so long (``pg_terminate_backend``, so both have to be of one role); it then waits
    once more.

    ``durability="verify"``: each request looks whether the server keeps what it acknowledges (``fsync`` and
    ``full_page_writes`` on, no standby), and raises `UnsafeStore` where it does not, which says how to mend it. Where
    the server does not tell, the receiver works, warns with `UnverifiedStore`, and `durability` says so. A
    ``synchronous_commit = off`` of the role or the database is overruled for the receiver's transactions.
    ``durability="asserted"``: you know better, nothing is asked.

    Guaranteed by the server, not by this class: that marks survive. Not guaranteed: anything about those who write the
    tables past the receiver, and acknowledged marks over a failover to an asynchronous standby.

    Errors of psycopg never come out, but for those of your own SQL in ``transaction()``: `StoreFailed` where nothing
    was changed, `OutcomeUnknown` where that is not certain. Where a reply is lost, the receiver connects again and asks
    what became of it; there is no deadline but the connection's own (``tcp_user_timeout``, ``connect_timeout``). Those
    that the receiver opens give up a server that cannot be reached any more after 20 to 25 seconds (a request tries
    twice), unless the conninfo string itself says otherwise: what a service file says of ``tcp_user_timeout`` and
    ``keepalives_…`` does not count. Give your own such options too: the system's default is a quarter of an hour.
    """

    def __init__(
        self,
        database: Given,
        *,
        schema: str = "zkfence",
        lock_timeout: float = 15.0,
        idle_timeout: float = 10.0,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        self._connections = connections_of(database)
        self._protocol = Protocol(Tables(schema), Settings.of(lock_timeout, idle_timeout, durability))
        watch_orms()

    def close(self) -> None:
        self._connections.close()

    @property
    def durability(self) -> Durability:
        """What is known of the server's settings: ``"verified"``, ``"unverified"`` (before the first request, or where
        they cannot be found out) or ``"asserted"`` by you."""
        return self._protocol.settings.durability

    @staticmethod
    def migration(*, schema: str = "zkfence") -> str:
        """The plain SQL that makes the receiver's tables and its one function; it may be run again."""
        return Tables(schema).migration()

    def migrate(self) -> None:
        """Run `migration`. The role needs CREATE on the database, or an existing schema of its own."""
        self._run(self._protocol.migrate())

    def check(self) -> Durability:
        """Look at the server's settings now, as each request does, and return `durability`.

        Raises `UnsafeStore` where a setting is known to be wrong, `StoreFailed` where the server cannot be reached.
        """
        self._run(self._protocol.check())
        return self.durability

    def claim(self, resource: str, grant: Claimant | Stamp) -> PostgresHandle:
        return PostgresHandle(self, resource, self._take(Action.CLAIM, resource, grant))

    def adopt(self, resource: str, grant: Claimant | Stamp) -> PostgresHandle:
        return PostgresHandle(self, resource, self._take(Action.ADOPT, resource, grant))

    def mark(self, resource: str) -> Mark | None:
        return self._run(self._protocol.mark(check_name(resource, "resource")))

    def size(self, resource: str) -> int | None:
        """What ``transaction()`` blocks have written is not counted."""
        return self._run(self._protocol.size(check_name(resource, "resource")))

    def perform(self, request: Request) -> Reply:
        return self._run(self._protocol.perform(request))

    def put_reset(self, reset: Reset) -> None:
        self._run(self._protocol.put_reset(reset))

    def _check_health(self) -> None:
        trial_claim(self)  # inserts a row only the first time, so that privilege is checked separately
        insert = self._protocol.tables.statement("EXPLAIN INSERT INTO {marks} (resource) VALUES (%s)", RESOURCE)
        self._run(self._protocol.look(RESOURCE, insert))

    def _run(self, steps: Steps[T]) -> T:
        borrowed = BorrowedConnection(self._connections)
        try:
            return drive(steps, borrowed.carry_out)
        finally:
            borrowed.finish()

    @contextlib.contextmanager
    def _block(
        self, request: BlockRequest, isolation: IsolationLevel, joined: Joined | None = None
    ) -> Generator[Connection, None, None]:
        runner: BorrowedConnection | JoinedConnection
        if joined is None:
            runner, opening = BorrowedConnection(self._connections), open_block(self._protocol, request, isolation)
        else:
            runner, opening = JoinedConnection(joined, self._connections), join_block(self._protocol, request, joined)
        try:
            block = drive(opening, runner.carry_out)
            connection = runner.get()
            opened = OpenBlock(request.resource, connection)
            try:
                with opened, warning_of_orm_writes(request.resource), read_only_afterwards(connection):
                    yield connection
            except Exception as error:
                if not opened.inherited:
                    drive(explain_error(self._protocol, block, status_of(connection), error), runner.carry_out)
                raise
            opened.check_owner()
            drive(close_block(self._protocol, block, status_of(connection)), runner.carry_out)
        finally:
            runner.finish()


class PostgresHandle(Handle):
    """A claimed resource in PostgreSQL: besides reading and writing its data, your own SQL under its mark."""

    _receiver: PostgresReceiver

    def __init__(self, receiver: Receiver, resource: str, stamps: Stamps) -> None:
        super().__init__(receiver, resource, stamps)
        watch_orms()
        self._claim = Claim(resource, stamps)

    @overload
    def transaction(
        self, *, isolation_level: IsolationLevel = "READ COMMITTED"
    ) -> contextlib.AbstractContextManager[psycopg.Connection[Any]]: ...
    @overload
    def transaction(self, session: S) -> contextlib.AbstractContextManager[S]: ...

    def transaction(
        self, session: Session | DjangoConnection | None = None, *, isolation_level: IsolationLevel = "READ COMMITTED"
    ) -> contextlib.AbstractContextManager[Any]:
        """Your own SQL, in one transaction that holds the mark's row: no newer holder's claim returns before it has
        ended, and it does not begin after one.

        ::

            with handle.transaction() as conn:      # a psycopg.Connection, in a transaction
                conn.execute("UPDATE reports SET body = %s WHERE id = 7", [body])

        A clean end commits, durably. An error rolls back and goes through as it is; psycopg's errors at the commitment
        (a deferred constraint, a serialization failure) come out too, and nothing is kept. Savepoints
        (``conn.transaction()``) are fine. A COMMIT or ROLLBACK by hand is `TransactionEnded`, and changes after it are
        refused; where the block raises an error of its own after a COMMIT, that gets a note. If the reply to the
        commitment is lost, it is found out what became of it: success, `StoreFailed` where nothing was applied, or, if
        the server cannot be asked, `OutcomeUnknown`.

        The server ends the transaction when nothing is said in it for ``idle_timeout`` seconds: do slow work before.
        Who has lost his lock by then gets `StaleToken` or ``LockLost``, with psycopg's error as its cause.

        ``session``: a SQLAlchemy ``Session`` or ``Connection`` (``postgresql+psycopg``), or one of
        Django's database connections. Its transaction is fenced and committed; any error discards its pending changes.
        See ``zkfence docs orm`` for objects that were loaded earlier, other connections and hooks::

            with handle.transaction(django.db.connection):      # in the place of atomic(), and outside of any
                Report.objects.filter(pk=7).update(body=body)

        The row lock is what fences; any isolation level will do. The lock is taken before your first statement. A
        grant's block is left in the thread that has entered it; a `caller`'s may be left in another one.
        """
        check_isolation_level(isolation_level, joined=session is not None)
        if session is None:
            return self._transaction(isolation_level)
        return orm_block(session, self._claim, partial(self._transaction, isolation_level))

    @contextlib.contextmanager
    def _transaction(
        self, isolation: IsolationLevel, joined: Joined | None = None
    ) -> Generator[Connection, None, None]:
        self._stamps.check()
        with self._stamps.turn:
            request = BlockRequest.of(self.resource, self._stamps)
            told = telling(self._receiver, self.resource, request.action, request.stamp)
            with told:  # noqa: SIM117  # as its twin
                with self._receiver._block(request, isolation, joined) as connection:
                    yield connection
