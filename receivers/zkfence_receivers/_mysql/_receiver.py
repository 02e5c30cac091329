"""The public MariaDB and MySQL receiver and handle."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any, Literal, TypeVar, overload

from .._health import trial_block
from .._receiver import Handle, Receiver, Reply, Request, Reset
from .._shared._durations import Duration
from .._sql._connection_limit import ConnectionLimit
from .._sql._job import Grants, IsolationLevel, Job, check_isolation_level
from .._sql._orm import DjangoConnection, SqlAlchemySession, orm_block, watch_orms
from .._sql._protection import ProtectedTable
from ..words import Action, Claimant, Mark, Stamp, Stamps, Token, check_name
from . import _floors, _protected_tables, _routines, _tables, _upgrade
from ._connections import DEFAULT_ISOLATION, Connect, Connection, MySQLSessionPool
from ._definers import check_definers, lacking_as_definer
from ._protected_tables import admin_session
from ._protocol import MySQLProtocol
from ._settings import MySQLSettings
from ._transaction import TransactionRunner
from ._url import connection_factory

S = TypeVar("S", bound=SqlAlchemySession | DjangoConnection)


class MySQLReceiver(Receiver):
    """Stores marks and data in MariaDB or MySQL, and fences your own SQL with `transaction`.

    ::

        store = MySQLReceiver("mysql://user:password@host/shop")
        store.migrate()                             # once; or run migration() with your migration tool
        with lock as grant:
            with store.transaction("report-7", grant) as connection, connection.cursor() as cursor:
                cursor.execute("UPDATE …")          # your own tables

    ``database`` is a URL, or a function that opens a PyMySQL or mysqlclient connection, such as ``lambda:
    pymysql.connect(…)``. It must select the database that contains your tables, where the receiver also stores its own.
    The password can come from the ``MYSQL_PWD`` environment variable.

    The receiver opens at most ``max_connections`` (10) and reuses them; a request waits up to ``lock_timeout`` for one.
    The default rises, up to 40, while requests wait and all open blocks are idle in the client. A request inside a
    ``transaction()`` block may exceed the limit. A forked child opens its own connections.

    Each request is a transaction that locks the resource's row in ``zkfence_resources``. The server terminates a
    transaction that stalls for ``idle_timeout``. A request waits up to ``lock_timeout``, which must be longer, for a
    locked row and then raises `StoreBusy`. Both must be whole seconds, given as a number, a string such as ``"30s"``,
    or a ``timedelta``.

    With ``durability="verify"``, each request checks ``innodb_flush_log_at_trx_commit``, ``sync_binlog``
    and ``innodb_doublewrite``, and raises `UnsafeStore` if one is unsafe. ``durability="asserted"`` skips the checks. A
    read-only server (``read_only``, or the global ``transaction_read_only``) raises `UnsafeStore` with either value.

    Marks are only as durable as the server: a failover to a lagging replica can lose them. Writes that bypass the
    receiver are not fenced, unless the table is protected (`protect`).

    Driver errors propagate only from your own SQL in ``transaction()``. Other failures raise `StoreFailed` if nothing
    was changed, or `OutcomeUnknown` if that is uncertain. After a lost response, the receiver reconnects and looks up
    the outcome. With a URL, a request to an unreachable server fails after 20 to 25 seconds. On your own connections,
    set ``read_timeout``.
    """

    def __init__(
        self,
        database: str | Connect,
        *,
        lock_timeout: Duration = 15,
        idle_timeout: Duration = 10,
        durability: Literal["verify", "asserted"] = "verify",
        max_connections: int | None = None,
    ) -> None:
        if not isinstance(database, str) and not callable(database):
            kind = f"{type(database).__module__}.{type(database).__qualname__}"
            raise TypeError(
                "expected a URL (mysql://user@host/database) or a function that opens connections (lambda: "
                f"pymysql.connect(…)), got {kind}"
            )
        settings = MySQLSettings.of(lock_timeout, idle_timeout, durability)
        self._connect = connection_factory(database) if isinstance(database, str) else database
        limit = ConnectionLimit(max_connections, settings.lock_timeout)
        self._sessions = MySQLSessionPool(self._connect, settings, limit)
        self._requests = MySQLProtocol(self._sessions, settings)
        self._transactions = TransactionRunner(self._sessions, settings, self._requests)
        watch_orms()

    def close(self) -> None:
        self._sessions.close()

    @staticmethod
    def migration(*, routines: bool = False) -> str:
        """Return the idempotent SQL that creates the receiver's tables.

        With ``routines``, it also creates what ``CALL zkfence_fence(…)``, `protect` and retiring marks need. That
        script sets the ``mysql`` client's DELIMITER; for a driver, ``script.split("$$\\n")[1:-1]`` is the list of its
        statements. It does not upgrade existing routines; `migrate` does.
        """
        if not routines:
            return _tables.MIGRATION
        return _routines.script(*_tables.MIGRATION_STEPS, *_upgrade.STATEMENTS)

    def migrate(self, *, routines: bool = False) -> None:
        """Run `migration`. The user needs CREATE on the database.

        ``routines=True`` is an administrator's step: it needs CREATE ROUTINE and the privileges of `protect`, and the
        routines run with that user's privileges. It also upgrades older routines, while workers run, and keeps their
        grants; see ``zkfence docs mysql``. If the routines could not run as this user, it warns and keeps the older
        ones. Raises `StoreFailed` if that would stop a store without routines, or on lost marks, floors or definers.
        """
        with admin_session(self._sessions) as session:
            _upgrade.check_tables(session)
            routines = routines and _upgrade.may_install(session)
        self._requests.migrate()
        if routines:
            with admin_session(self._sessions) as session:
                _upgrade.install(session)
                check_definers(session)

    def protect(self, table: str, *, resource: str, audit: bool = False) -> None:
        """Make the database reject changes to ``table`` unless the transaction has passed the fence for the row.

        ``resource`` is a fixed name, or a template with columns in braces, such as ``"order-{id}"``. With ``audit``,
        unfenced changes succeed and are recorded in ``zkfence_unfenced_writes``. An earlier protection is replaced
        without an unprotected interval. Triggers do not see TRUNCATE or foreign key cascades; see
        ``zkfence docs protected-tables``.

        Run ``migrate(routines=True)`` first. The user needs TRIGGER and SELECT on the table, which on MariaDB must not
        come from a role, and with binary logging also SUPER or ``log_bin_trust_function_creators``. Raises ValueError
        if the table or template is unsuitable, and `StoreFailed` for other failures.
        """
        _protected_tables.protect(self._sessions, table, resource, audit)

    def unprotect(self, table: str) -> None:
        """Remove the protection of ``table``, if it has one."""
        _protected_tables.unprotect(self._sessions, table)

    @staticmethod
    def protect_sql(table: str, *, resource: str, audit: bool = False) -> str:
        """Return the SQL of `protect` for a migration tool: one statement per line, with no DELIMITER."""
        return _protected_tables.protect_sql(table, resource, audit)

    @staticmethod
    def unprotect_sql(table: str) -> str:
        """Return the SQL of `unprotect`, in the form of `protect_sql`."""
        return _protected_tables.unprotect_sql(table)

    def check(self) -> str:
        """Check the server's settings, as each request does, and return its version.

        Raises `UnsafeStore` if a setting is unsafe, the server is read-only, or a proxy sends reads to another server,
        and `StoreFailed` if the server is unreachable.
        """
        return self._requests.check()

    def claim(self, resource: str, grant: Claimant | Stamp) -> MySQLHandle:
        return MySQLHandle(self, resource, self._claim_or_adopt(Action.CLAIM, resource, grant))

    def adopt(self, resource: str, grant: Claimant | Stamp) -> MySQLHandle:
        return MySQLHandle(self, resource, self._claim_or_adopt(Action.ADOPT, resource, grant))

    @overload
    def transaction(
        self,
        resource: str | Grants,
        grant: Claimant | Stamp | None = None,
        /,
        *,
        isolation_level: IsolationLevel = "REPEATABLE READ",
    ) -> contextlib.AbstractContextManager[Connection]: ...
    @overload
    def transaction(
        self, resource: str | Grants, grant: Claimant | Stamp | None = None, /, *, session: S
    ) -> contextlib.AbstractContextManager[S]: ...
    @overload
    def transaction(
        self, resource: str, grant: Claimant | Stamp, /, session: S
    ) -> contextlib.AbstractContextManager[S]: ...

    def transaction(
        self,
        resource: str | Grants,
        grant: Claimant | Stamp | None = None,
        /,
        session: SqlAlchemySession | DjangoConnection | None = None,
        *,
        isolation_level: IsolationLevel = "REPEATABLE READ",
    ) -> contextlib.AbstractContextManager[Any]:
        """Claim one or several resources and run your own SQL, in one transaction. ::

            with store.transaction("order-7", grant) as connection: ...
            with store.transaction(grants, session=session): ...    # resource names to grants, as from FencedLocks

        The marks are checked and locked in the order of their names, and commit with your changes. A rollback leaves
        no claim. Read inside the block, because an earlier holder can write until it starts; for slow work between
        reading and writing, use `claim`.

        Raises the errors of `claim`, and otherwise works like `MySQLHandle.transaction`.
        """
        return self._transaction(Job.of(self, resource, grant), session, isolation_level)

    def mark(self, resource: str) -> Mark | None:
        return self._requests.mark(check_name(resource, "resource"))

    def size(self, resource: str) -> int | None:
        """Return the size of the resource's data in bytes, or ``None`` if it has none.

        Rows written in ``transaction()`` blocks are not counted.
        """
        return self._requests.size(check_name(resource, "resource"))

    def perform(self, request: Request) -> Reply:
        return self._requests.perform(request)

    def _stream_limit(self) -> int:
        return self._requests.max_bytes or super()._stream_limit()

    def put_reset(self, reset: Reset) -> None:
        self._requests.put_reset(reset)

    def _check_health(self) -> None:
        trial_block(self, partial(self._transactions.run, isolation=DEFAULT_ISOLATION))
        with admin_session(self._sessions) as session:
            _upgrade.check_tables(session)
            _upgrade.check_storage(session)
            check_definers(session)
        _floors.check_enforced(self._sessions, self._requests._settings)

    def _outdated_routines(self) -> list[str]:
        with admin_session(self._sessions) as session:
            return _upgrade.outdated(session)

    def _lacking_as_definer(self) -> list[str]:
        with admin_session(self._sessions) as session:
            return lacking_as_definer(session)

    def _check_retirement(self, *, all_upgraded: bool) -> None:
        self.check()
        _floors.check_triggers(self._sessions)

    def _floors(self) -> dict[str, Token]:
        return _floors.floors(self._sessions)

    def _raise_floor(self, prefix: str, floor: Token, *, all_upgraded: bool) -> Token:
        return _floors.raise_floor(self._sessions, prefix, floor)

    def _retire(self, prefix: str) -> Iterator[int]:
        return _floors.retire(self._sessions, prefix)

    def _count_retirable(self, prefix: str, floor: Token) -> int:
        return sum(map(len, _floors.retirable(self._sessions, prefix, floor)))

    def _protected_tables(self) -> list[ProtectedTable]:
        return _protected_tables.protected_tables(self._sessions)

    def _transaction(
        self, job: Job, session: object, isolation: IsolationLevel
    ) -> contextlib.AbstractContextManager[Any]:
        check_isolation_level(isolation, DEFAULT_ISOLATION, session)
        fence = partial(job.run, self._transactions.run, isolation)
        return fence() if session is None else orm_block(session, job, fence, self._transactions.database)


class MySQLHandle(Handle):
    """A claimed resource in MariaDB or MySQL. Adds `transaction` to the methods of `Handle`."""

    _receiver: MySQLReceiver

    def __init__(self, receiver: Receiver, resource: str, stamps: Stamps) -> None:
        super().__init__(receiver, resource, stamps)
        watch_orms()
        self._job = Job(receiver, {resource: stamps})

    @overload
    def transaction(
        self, *, isolation_level: IsolationLevel = "REPEATABLE READ"
    ) -> contextlib.AbstractContextManager[Connection]: ...
    @overload
    def transaction(self, session: S) -> contextlib.AbstractContextManager[S]: ...

    def transaction(
        self,
        session: SqlAlchemySession | DjangoConnection | None = None,
        *,
        isolation_level: IsolationLevel = "REPEATABLE READ",
    ) -> contextlib.AbstractContextManager[Any]:
        """Run your own SQL in a transaction that locks the resource's mark.

        A newer holder's claim waits for this transaction to finish, and the transaction cannot start after such a
        claim::

            with handle.transaction() as connection, connection.cursor() as cursor:
                cursor.execute("UPDATE reports SET body = %s WHERE id = 7", [body])

        The block commits durably when it exits normally. An exception rolls it back and propagates unchanged.
        Savepoints are supported. COMMIT, ROLLBACK and statements that commit implicitly (such as CREATE, ALTER, DROP,
        TRUNCATE and LOCK TABLES) lead to `TransactionEnded`, and the server rejects later writes. If the block raises
        after a commit, a zkfence or driver error becomes `TransactionEnded`, and any other exception gets a note.

        If the response to COMMIT is lost, the receiver looks up the outcome. It raises `StoreFailed` if nothing was
        applied, and `OutcomeUnknown` if the outcome cannot be determined.

        The server terminates a transaction that is idle for ``idle_timeout``, so do slow work before the block. A
        worker that has lost its lock by then gets `StaleToken` or ``LockLost``, with the driver's error as the cause.

        Your tables must use InnoDB, because other engines do not roll back. After the block, the connection's
        ``commit()`` and ``rollback()`` do nothing, and statements raise `ReceiverError`. Later blocks reuse the server
        session, including state that your SQL has set, except the role.

        ``session`` is a SQLAlchemy ``Session`` or ``Connection`` (``mysql+pymysql`` or ``mysql+mysqldb``), or a Django
        database connection. Its transaction is fenced and committed, and any error discards its pending changes. See
        ``zkfence docs orm`` for objects that were loaded earlier, other connections and hooks::

            with handle.transaction(django.db.connection):      # replaces the outermost atomic()
                Report.objects.filter(pk=7).update(body=body)
        """
        return self._receiver._transaction(self._job, session, isolation_level)
