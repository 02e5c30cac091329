"""Where a receiver's connections come from, and how one is borrowed for a request."""

from __future__ import annotations

import contextlib
import re
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from typing import Any, Final, TypeAlias, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

import psycopg
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg.rows import tuple_row
from psycopg_pool import ConnectionPool

from .._fork import tell_of_forks
from .._shared._secrets import Renewable
from .._sql._connection_limit import DEFAULT_LIMIT, ConnectionLimit
from .._sql._lost_responses import Lost, Unreachable
from .._sql._url_drivers import without_driver
from ..words import StoreBusy, StoreFailed
from ._steps import (
    COMMIT,
    AsyncConnection,
    Commit,
    Connection,
    Reconnect,
    Result,
    Rollback,
    Send,
    Step,
    Steps,
    beginning,
    check_alive,
    is_lost,
)

T = TypeVar("T")
Given: TypeAlias = "ConnectionPool[Any] | Connection | str"

PREPARE_AFTER: Final = 5  # as psycopg's own default
# Nothing is prepared before it is known that there is no pooler.
_OWN_OPTIONS: Final[dict[str, Any]] = {"autocommit": True, "prepare_threshold": None}
# A server that vanished with its network is given up after 20 to 25 seconds. Without these the system goes on sending
# for a quarter of an hour, and waits for an answer for two hours.
_DEADLINES: Final[dict[str, Any]] = {
    "tcp_user_timeout": 20_000,
    "keepalives_idle": 10,
    "keepalives_interval": 5,
    "keepalives_count": 3,
}
WHO_ANSWERS: Final = "SELECT pg_backend_pid()"
IN_A_BLOCK: Final = (
    "the receiver has one connection, and a transaction() in this thread or task is using it. Use the block's "
    "connection, make the call after the block, or give the receiver a pool. Nothing was changed"
)
# By forked children: both would read each other's answers. Kept, or psycopg would say that nobody has closed them.
LEFT_TO_PARENT: Final[list[Connection | AsyncConnection]] = []


class Connections(ABC):
    """Shared by threads; what it gives is one thread's. Raises psycopg's errors."""

    borrowed = True  # from the user, who expects autocommit to be restored

    @abstractmethod
    def take(self) -> Connection: ...

    @abstractmethod
    def renew(self) -> Connection:
        """A connection in the place of one that was lost: others that are idle may be broken by the same cause."""

    @abstractmethod
    def give(self, connection: Connection) -> None:
        """Take a connection back, broken or not, with no transaction in it."""

    def prepare(self, connection: Connection) -> bool | None:
        """Whether repeated statements may be prepared, which halves what they cost the server. psycopg's argument:
        ``None`` for as the connection is set."""
        return False

    def close(self) -> None:  # noqa: B027  # the user's own stays open
        """Close what the receiver has opened."""


class PooledConnections(Connections):
    """Those of the user's pool."""

    def __init__(self, pool: ConnectionPool[Any]) -> None:
        self._pool = pool
        self._own_session: WeakKeyDictionary[Connection, bool] = WeakKeyDictionary()

    def take(self) -> Connection:
        connection: Connection = self._pool.getconn()
        if connection not in self._own_session:
            try:
                self._own_session[connection] = may_prepare(connection) and has_own_session(connection)
            except BaseException:
                self._pool.putconn(connection)
                raise
        return connection

    def renew(self) -> Connection:
        self._pool.check()
        return self.take()

    def give(self, connection: Connection) -> None:
        self._pool.putconn(connection)

    def prepare(self, connection: Connection) -> bool | None:
        return None if self._own_session.get(connection) else False


class OwnConnections(Connections):
    """Opens connections on demand, and keeps up to ``limit`` for reuse. The receiver limits how many are in use."""

    borrowed = False

    def __init__(self, conninfo: Callable[[], str], limit: int) -> None:
        self._conninfo = conninfo
        self._limit = limit
        self._idle: list[Connection] = []
        self._lock = threading.Lock()
        self._closed = False
        tell_of_forks(self)

    def leave_to_parent(self) -> None:
        LEFT_TO_PARENT.extend(self._idle)
        self._idle, self._lock = [], threading.Lock()

    def take(self) -> Connection:
        with self._lock:
            if self._closed:
                raise psycopg.OperationalError("the receiver is closed")
            if self._idle:
                return self._idle.pop()
        connection = psycopg.connect(**own_options(self._conninfo()))
        try:
            if has_own_session(connection):
                connection.prepare_threshold = PREPARE_AFTER
        except BaseException:
            connection.close()
            raise
        return connection

    def renew(self) -> Connection:
        self._close_idle()
        return self.take()

    def give(self, connection: Connection) -> None:
        with self._lock:
            if not connection.closed and not self._closed and len(self._idle) < self._limit:
                self._idle.append(connection)
                return
        connection.close()

    def prepare(self, connection: Connection) -> bool | None:
        return None

    def close(self) -> None:
        self._closed = True
        self._close_idle()

    def _close_idle(self) -> None:
        with self._lock:
            idle, self._idle = self._idle, []
        for connection in idle:
            connection.close()


class SingleConnection(Connections):
    """The user's one connection: threads take turns at it, whichever receiver they use."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._owner: int | None = None

    def take(self) -> Connection:
        me = threading.get_ident()
        if self._owner == me:
            raise StoreBusy("", IN_A_BLOCK)
        self._lock.acquire()
        try:
            check_idle(self._connection.closed, self._connection.pgconn.transaction_status)
        except BaseException:
            self._lock.release()
            raise
        self._owner = me
        return self._connection

    def renew(self) -> Connection:
        """For a look at what has become of a transaction, when the connection was lost in it."""
        info = self._connection.info
        return psycopg.connect(**own_options(info.dsn), password=info.password or None)

    def give(self, connection: Connection) -> None:
        if connection is not self._connection:
            connection.close()
            return
        self._owner = None
        self._lock.release()


_single: Final[WeakValueDictionary[int, SingleConnection]] = WeakValueDictionary()  # by id, while the connection lives
_making: Final = threading.Lock()


def connections_of(given: Given | Renewable[str], limit: int) -> Connections:
    """Raises TypeError and ValueError."""
    if isinstance(given, ConnectionPool):
        return PooledConnections(given)
    if isinstance(given, psycopg.Connection):
        with _making:
            return _single.setdefault(id(given), SingleConnection(given))
    if isinstance(given, str | Renewable):  # Renewable: a store URL with password_file
        conninfo: Callable[[], str] = given if isinstance(given, Renewable) else lambda: given
        check_conninfo(conninfo())
        return OwnConnections(conninfo, limit)
    kind = f"{type(given).__module__}.{type(given).__qualname__}"
    raise TypeError(f"expected a psycopg_pool.ConnectionPool, a psycopg.Connection or a conninfo string, got {kind}")


def limit_of(given: object, max_connections: int | None, timeout: float) -> ConnectionLimit:
    """Only connections that the receiver opens are limited. Raises ValueError."""
    if isinstance(given, str | Renewable):
        return ConnectionLimit(DEFAULT_LIMIT if max_connections is None else max_connections, timeout)
    if max_connections is not None:
        raise ValueError("max_connections requires a connection string; limit your own pool with its max_size")
    return ConnectionLimit(DEFAULT_LIMIT, timeout, enforced=False)


def check_conninfo(conninfo: str) -> str:
    """Return it, or raise ValueError without a word of it: libpq takes a piece of a password that has an @, : or / for
    something else, and would show it as that."""
    try:
        parts = conninfo_to_dict(without_driver(conninfo))
    except psycopg.ProgrammingError:
        parts = {"port": "?"}
    host, port = str(parts.get("host") or ""), str(parts.get("port") or "")
    if "@" in host[1:] or not re.fullmatch(r"[\d,]*", port, re.ASCII):  # one in front makes it an abstract socket
        raise ValueError(
            "invalid PostgreSQL connection string: use postgresql://user@host/database or 'host=… dbname=…'. In a "
            "URL, encode @, : and / in the password as %40, %3A and %2F"
        )
    return conninfo


def own_options(conninfo: str) -> dict[str, Any]:
    """For a connection of the receiver's own. What the string says about deadlines holds."""
    return {**_DEADLINES, **conninfo_to_dict(without_driver(conninfo)), **_OWN_OPTIONS}


def may_prepare(connection: Connection | AsyncConnection) -> bool:
    """Whether the user's own statements are ever prepared. Where they are not, something may throw prepared ones away
    without psycopg's noticing."""
    return not issubclass(connection.cursor_factory, psycopg.ClientCursor | psycopg.AsyncClientCursor)


def has_own_session(connection: Connection) -> bool:
    """Whether the process that answers is the one that the connection was made to: a transaction pooler tells its
    clients numbers of its own. Behind one, another session may come to execute a prepared statement, or a stranger's of
    the same name.
    """
    try:
        cursor = psycopg.Cursor(connection, row_factory=tuple_row).execute(WHO_ANSWERS, prepare=False)
        answered = cursor.fetchone()
        connection.commit()
        return answered == (connection.info.backend_pid,)
    except psycopg.Error:  # the next step says what is the matter
        return False


def check_idle(closed: bool, status: int) -> None:
    """Whether a connection that the user has given can be used now."""
    if closed:
        raise psycopg.OperationalError("the connection passed to the receiver is closed")
    if status != TransactionStatus.IDLE:
        raise StoreFailed(
            "",
            "the connection passed to the receiver has an open transaction: commit it first. Nothing was changed",
        )


class BorrowedConnection:
    """A connection for one request: taken when the first step needs it; `finish` gives it back as it was."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._connection: Connection | None = None
        self._autocommit = False

    def get(self) -> Connection:
        return self._connection or self._take(self._connections.take)

    def carry_out(self, step: Step) -> list[Result]:
        """Raises psycopg's errors where the server lives, `Lost` and `Unreachable`."""
        if isinstance(step, Reconnect):
            self.finish()
            self._take(self._connections.renew)
            return []
        connection = self.get()
        with raising_lost(connection):
            match step:
                case Rollback():
                    connection.rollback()
                    return []
                case Commit():
                    return send(connection, step.send())
                case Send():
                    if step.alone:
                        check_alive(connection)
                    if connection.autocommit != step.alone:
                        connection.autocommit = step.alone
                    prepare = self._connections.prepare(connection)
                    if step.isolation is None:
                        return send(connection, step, prepare)
                    with beginning(connection, f"ISOLATION LEVEL {step.isolation}, READ WRITE"):
                        return send(connection, step, prepare)

    def finish(self) -> None:
        """Roll back what is not committed, and give the connection back."""
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:  # no call comes before it: a signal could interrupt there, and the connection would be lost to the pool
            with contextlib.suppress(psycopg.Error):  # what is broken is thrown away when it comes back
                if connection.pgconn.pipeline_status != PipelineStatus.OFF:
                    connection.close()  # answers that nobody has read would be taken for others
                if connection.pgconn.transaction_status != TransactionStatus.IDLE:
                    connection.rollback()
                if self._connections.borrowed and connection.autocommit != self._autocommit:
                    connection.autocommit = self._autocommit
        finally:
            if connection.pgconn.transaction_status != TransactionStatus.IDLE:
                connection.close()
            self._connections.give(connection)

    def __del__(self) -> None:
        """A signal's handler that raises as `finish` begins keeps it from doing anything."""
        if self._connection is not None:
            self.finish()

    def _take(self, take: Callable[[], Connection]) -> Connection:
        try:
            connection = self._connection = take()
        except psycopg.Error as error:
            raise Unreachable(error) from error
        self._autocommit = connection.autocommit
        return connection


def drive(steps: Steps[T], carry_out: Callable[[Step], list[Result]]) -> T:
    """Run the protocol, in this thread."""
    try:
        step = next(steps)
        while True:
            try:
                results = carry_out(step)
            except (psycopg.Error, Lost, Unreachable) as error:
                step = steps.throw(error)
            else:
                step = steps.send(results)
    except StopIteration as end:
        result: T = end.value
        return result


@contextlib.contextmanager
def raising_lost(connection: Connection | AsyncConnection) -> Generator[None, None, None]:
    """Raise `Lost` if the connection breaks, or if a commit is not confirmed by the synchronous standby."""
    unconfirmed = []

    def on_notice(notice: psycopg.errors.Diagnostic) -> None:
        # When that wait is cancelled, the server only warns, and then reports the COMMIT as successful.
        if notice.source_function == "SyncRepWaitForLSN":
            unconfirmed.append(str(notice.message_primary))

    connection.add_notice_handler(on_notice)
    try:
        yield
    except psycopg.Error as error:
        if is_lost(connection):
            raise Lost(error) from error
        raise
    finally:
        connection.remove_notice_handler(on_notice)
    if unconfirmed:
        raise Lost(psycopg.OperationalError(unconfirmed[0]))


def send(connection: Connection, step: Send, prepare: bool | None = False) -> list[Result]:
    """One round trip where libpq can; a transaction is begun by psycopg, with the first statement. ``prepare``: what
    `Connections.prepare` says."""
    statements = (*step.statements, COMMIT) if step.commit else step.statements
    together = len(statements) > 1 and psycopg.Pipeline.is_supported()
    cursors = []
    with connection.pipeline() if together else contextlib.nullcontext():
        for statement in statements:
            cursor = psycopg.Cursor(connection, row_factory=tuple_row)
            binary = statement.parameters is not None  # without parameters there may be several commands in it
            cursor.execute(statement.query, statement.parameters, prepare=binary and prepare, binary=binary)
            cursors.append(cursor)
    return check_committed(step, [Result.of(cursor) for cursor in cursors])


def check_committed(step: Send, results: list[Result]) -> list[Result]:
    """The server answers the COMMIT of a transaction that has failed before without an error, but with another tag."""
    if step.commit and results[-1].tag != "COMMIT":
        raise psycopg.errors.InFailedSqlTransaction("the transaction was rolled back")
    return results
