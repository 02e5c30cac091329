"""MySQLReceiver: the contract on a MariaDB or MySQL server."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any, Literal, TypeVar, overload

from .._delivery import BlockRequest
from .._health import RESOURCE, trial_claim
from .._orm import OWN_LEVEL, Claim, DjangoConnection, Joined, Session, orm_block, watch_orms
from .._receiver import Handle, Receiver, Reply, Request, Reset
from .._telling import telling
from ..words import Action, Claimant, Mark, Stamp, Stamps, check_name
from . import _tables
from ._connections import ISOLATION, Connect, Connection, Sessions
from ._protocol import Requests
from ._settings import Settings
from ._transaction import ISOLATION_LEVELS, IsolationLevel, Transactions
from ._url import connecting_to

S = TypeVar("S", bound=Session | DjangoConnection)


class MySQLReceiver(Receiver):
    """Keeps marks and data in a database of MariaDB or MySQL, and fences your own SQL in `MySQLHandle`'s
    ``transaction()``.

    ::

        store = MySQLReceiver("mysql://user:password@host/shop")
        store.migrate()                             # once; or give the SQL of migration() to your own tool
        with lock as grant:
            report = store.claim("report-7", grant)
            report.write(b"…")
            with report.transaction() as connection:  # your own tables, under the same mark
                with connection.cursor() as cursor:
                    cursor.execute("UPDATE …")

    ``database``: an address, or a function that opens a connection, for all options that PyMySQL has: ``lambda:
    pymysql.connect(…)``. A connection of mysqlclient's will do, too. Either names the database that has your tables;
    the receiver's are beside them. The password may be in the environment, as ``MYSQL_PWD``. The receiver opens
    connections when it needs them, keeps a few, and closes them; a forked child has its own.

    A request is one transaction that locks the resource's row in the table ``zkfence_resources``. A worker that stands
    still in the middle of one is thrown out by the server after ``idle_timeout`` seconds; a request that finds the row
    locked waits for ``lock_timeout`` seconds, which have to be more, and is `StoreBusy` then. Both are whole seconds.

    ``durability="verify"``: each request looks whether the server keeps what it acknowledges
    (``innodb_flush_log_at_trx_commit``, ``sync_binlog``, ``innodb_doublewrite``, no ``read_only`` replica), and raises
    `UnsafeStore` where it does not, which says how to mend it. ``"asserted"``: you know better, nothing is asked.

    Guaranteed by the server, not by this class: that marks survive. Not guaranteed: anything about those who write the
    tables past the receiver, and acknowledged marks over a failover to a replica that lags.

    Errors of PyMySQL never come out, but for those of your own SQL in ``transaction()``: `StoreFailed` where nothing
    was changed, `OutcomeUnknown` where that is not certain. Where a reply is lost, the receiver connects again and
    finds out what became of it. With an address, a server that cannot be reached any more is given up after 20 to 25
    seconds; give connections of your own a ``read_timeout``.
    """

    def __init__(
        self,
        database: str | Connect,
        *,
        lock_timeout: int = 15,
        idle_timeout: int = 10,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        if not isinstance(database, str) and not callable(database):
            kind = f"{type(database).__module__}.{type(database).__qualname__}"
            raise TypeError(
                "an address (mysql://user@host/database) is needed, or a function that opens connections "
                f"(lambda: pymysql.connect(…)), not {kind}"
            )
        settings = Settings.of(lock_timeout, idle_timeout, durability)
        self._connect = connecting_to(database) if isinstance(database, str) else database
        self._sessions = Sessions(self._connect, settings)
        self._users_sessions = Sessions(self._connect, settings, for_users=True)
        self._requests = Requests(self._sessions, settings)
        self._transactions = Transactions(self._users_sessions, settings, self._requests)
        watch_orms()

    def close(self) -> None:
        self._sessions.close()
        self._users_sessions.close()

    @staticmethod
    def migration() -> str:
        """The plain SQL that makes the receiver's tables; it may be run again."""
        return _tables.MIGRATION

    def migrate(self) -> None:
        """Run `migration`. The user needs CREATE on the database."""
        self._requests.migrate()

    def check(self) -> str:
        """Look at the server's settings now, as each request does. Returns its version.

        Raises `UnsafeStore` where a setting is known to be wrong, `StoreFailed` where the server cannot be reached.
        """
        return self._requests.check()

    def claim(self, resource: str, grant: Claimant | Stamp) -> MySQLHandle:
        return MySQLHandle(self, resource, self._take(Action.CLAIM, resource, grant))

    def adopt(self, resource: str, grant: Claimant | Stamp) -> MySQLHandle:
        return MySQLHandle(self, resource, self._take(Action.ADOPT, resource, grant))

    def mark(self, resource: str) -> Mark | None:
        return self._requests.mark(check_name(resource, "resource"))

    def size(self, resource: str) -> int | None:
        """What ``transaction()`` blocks have written is not counted."""
        return self._requests.size(check_name(resource, "resource"))

    def perform(self, request: Request) -> Reply:
        return self._requests.perform(request)

    def put_reset(self, reset: Reset) -> None:
        self._requests.put_reset(reset)

    def _check_health(self) -> None:
        trial_claim(self)  # inserts a row only the first time, so that privilege is checked separately
        self._requests._look(f"EXPLAIN {_tables.MAKE}", RESOURCE)


class MySQLHandle(Handle):
    """A claimed resource in MariaDB or MySQL: besides reading and writing its data, your own SQL under its mark."""

    _receiver: MySQLReceiver

    def __init__(self, receiver: Receiver, resource: str, stamps: Stamps) -> None:
        super().__init__(receiver, resource, stamps)
        watch_orms()
        self._claim = Claim(resource, stamps)

    @overload
    def transaction(
        self, *, isolation_level: IsolationLevel = "REPEATABLE READ"
    ) -> contextlib.AbstractContextManager[Connection]: ...
    @overload
    def transaction(self, session: S) -> contextlib.AbstractContextManager[S]: ...

    def transaction(
        self, session: Session | DjangoConnection | None = None, *, isolation_level: IsolationLevel = "REPEATABLE READ"
    ) -> contextlib.AbstractContextManager[Any]:
        """Your own SQL, in one transaction that holds the mark's row: no newer holder's claim returns before it has
        ended, and it does not begin after one.

        ::

            with handle.transaction() as connection, connection.cursor() as cursor:
                cursor.execute("UPDATE reports SET body = %s WHERE id = 7", [body])

        A clean end commits, durably. An error rolls back and goes through as it is. Savepoints are fine. COMMIT,
        ROLLBACK and all that commits by itself (CREATE, ALTER, DROP, TRUNCATE, LOCK TABLES …) is `TransactionEnded`,
        and the server refuses to change anything after it. If the reply to the commitment is lost, it is found out what
        became of it: success, `StoreFailed` where nothing was applied, or, if the server cannot be asked,
        `OutcomeUnknown`.

        The server ends the transaction when nothing is said in it for ``idle_timeout`` seconds: do slow work before.
        Who has lost his lock by then gets `StaleToken` or ``LockLost``, with PyMySQL's error as its cause.

        The tables have to be InnoDB's: others keep what they were told when the transaction is rolled back. The
        connection goes on to later blocks, with what your SQL has set in its session.

        ``session``: a SQLAlchemy ``Session`` or ``Connection`` (``mysql+pymysql`` or ``mysql+mysqldb``), or one of
        Django's database connections. Its transaction is fenced and committed; any error discards its pending changes.
        See ``zkfence docs orm`` for objects that were loaded earlier, other connections and hooks::

            with handle.transaction(django.db.connection):      # in the place of atomic(), and outside of any
                Report.objects.filter(pk=7).update(body=body)
        """
        if isolation_level not in ISOLATION_LEVELS:
            raise ValueError(f"isolation_level is one of {', '.join(ISOLATION_LEVELS)}, not {isolation_level!r}")
        if session is not None and isolation_level != ISOLATION:
            raise ValueError(OWN_LEVEL)
        if session is None:
            return self._transaction(isolation_level)
        return orm_block(session, self._claim, partial(self._transaction, isolation_level))

    @contextlib.contextmanager
    def _transaction(self, isolation: IsolationLevel, joined: Joined | None = None) -> Iterator[Connection]:
        self._stamps.check()
        with self._stamps.turn:
            request = BlockRequest.of(self.resource, self._stamps)
            told = telling(self._receiver, self.resource, request.action, request.stamp)
            with told, self._receiver._transactions.run(request, isolation, joined) as connection:
                yield connection
