"""Sessions: connections that are set up, kept for the next use, and replaced where they were lost meanwhile."""

from __future__ import annotations

import contextlib
import hashlib
import select
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias
from weakref import WeakSet

import pymysql
from pymysql.constants import SERVER_STATUS
from pymysql.cursors import Cursor

from .._delivery import Lost, Unreachable
from .._fork import tell_of_forks
from ..words import ReceiverError, StoreFailed, UnsafeStore
from ._errors import LOCK_WAIT_TIMEOUT, driver_error, is_lost, is_of_driver, may_be_done_again
from ._settings import VARIABLES, Settings, set_session, text_of
from ._tables import TABLE

Connection: TypeAlias = "pymysql.Connection[Any]"
Connect: TypeAlias = "Callable[[], Any]"  # mysqlclient's has the same methods

ISOLATION: Final = "REPEATABLE READ"  # where nobody asks for another one, as the servers have it
_IDLE_KEPT: Final = 4
_PLACE: Final = """
SELECT DATABASE(), (SELECT engine FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name = %s)"""

_in_use: Final[WeakSet[Connection]] = WeakSet()
_left_to_parent: Final[list[Session]] = []  # by forked children: mysqlclient ends the session of what nobody refers to


class Session:
    """One connection, used by one thread at a time."""

    def __init__(self, connect: Connect, settings: Settings, *, for_users: bool) -> None:
        self._connect = connect
        self._settings = settings
        self._for_users = for_users
        self._connection: Connection | None = None
        self._named_lock: str | None = None

    @property
    def connection(self) -> Connection:
        assert self._connection is not None
        return self._connection

    def first(self, statement: str, *parameters: object) -> Cursor:
        """The first statement of a use, which changes nothing. It opens a connection where there is none any more."""
        if self._connection is not None:
            with contextlib.suppress(Lost):
                return self.run(statement, *parameters)
        self._open()
        return self.run(statement, *parameters)

    def run(self, statement: str, *parameters: object) -> Cursor:
        """Raises `Lost`, and PyMySQL's errors where the server lives."""
        connection: Any = self.connection
        # Of PyMySQL's own class, whatever the user's connections make.
        cursor = Cursor(connection) if isinstance(connection, pymysql.Connection) else connection.cursor()
        statement, parameters = _with_hex_literals(statement, parameters)
        try:
            cursor.execute(statement.format(*self._settings.names), parameters)
        except Exception as error:
            known = driver_error(error)
            if known is not None and is_lost(connection, known):
                raise Lost(known) from error
            if known is None or known is error:
                raise
            raise known from error
        return cursor

    def is_alive(self) -> bool:
        """Whether there is a connection, on which the server has said nothing since: as a rule, that it has ended."""
        sock: Any = getattr(self._connection, "_sock", self._connection)  # mysqlclient's connection is one itself
        if sock is None:
            return False
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return not poll.poll(0)

    def begin(self, isolation: str = ISOLATION) -> None:
        begin = "START TRANSACTION READ WRITE"
        if isolation == ISOLATION:
            self.first(begin)
        else:
            self.first(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
            self.run(begin)

    def wait_for_named_lock(self, resource: str, *, hold: bool) -> None:
        """Wait until no block on ``resource`` is open. With ``hold``, others wait until `release_named_lock`."""
        self.release_named_lock()  # of an earlier attempt: the server counts acquisitions
        name = hashlib.sha256(f"zkfence {self._settings.database} {resource}".encode()).hexdigest()
        self._named_lock = name if hold else None
        statement = f"SELECT GET_LOCK('{name}', %s)" + ("" if hold else f" AND RELEASE_LOCK('{name}')")
        [(acquired,)] = self.run(statement, self._settings.lock_timeout).fetchall()
        if text_of(acquired) != "1":
            raise pymysql.OperationalError(LOCK_WAIT_TIMEOUT, "a block that ended its transaction is still open")

    def release_named_lock(self) -> None:
        name, self._named_lock = self._named_lock, None
        if name is not None:
            self.run("DO RELEASE_LOCK(%s)", name)

    @property
    def under_way(self) -> bool:
        """Whether there was a transaction by the last answer of the server; mysqlclient does not tell."""
        status = getattr(self.connection, "server_status", SERVER_STATUS.SERVER_STATUS_IN_TRANS)
        return bool(status & SERVER_STATUS.SERVER_STATUS_IN_TRANS)

    def commit(self) -> None:
        """Raises `Lost` where it is not certain what has become of the transaction, whatever the server has said."""
        try:
            self.run("COMMIT")
        except pymysql.Error as error:
            if may_be_done_again(error):
                raise
            raise Lost(error) from error

    def roll_back(self) -> bool:
        """Tells whether the session is of use afterwards."""
        if self._connection is not None:
            with contextlib.suppress(Lost, pymysql.Error):
                self.release_named_lock()
                self.run("ROLLBACK")
                return True
        return False

    def close(self) -> None:
        """What is not committed is rolled back by the server."""
        connection, self._connection, self._named_lock = self._connection, None, None
        if connection is not None and connection.open:
            connection.close()

    def _open(self) -> None:
        self.close()
        try:
            self._connection = self._connect()
            self._prepare(self._connection)
        except BaseException as error:
            self.close()
            if isinstance(error, Exception) and (isinstance(error, Lost) or is_of_driver(error)):
                raise Unreachable(error) from error
            raise

    def _prepare(self, connection: Connection) -> None:
        if not is_of_driver(connection):
            kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
            raise TypeError(
                f"the connection factory must return a pymysql.Connection or a mysqlclient connection, got {kind}"
            )
        if connection in _in_use:
            raise TypeError("the connection factory must open a new connection each time")
        _in_use.add(connection)
        connection.autocommit(True)
        found = self.run(VARIABLES).fetchall()
        self._settings.variables = {text_of(name): text_of(value) for name, value in found}
        self.run(set_session(self._settings.for_session(for_users=self._for_users)))
        self.run(f"SET SESSION TRANSACTION ISOLATION LEVEL {ISOLATION}")
        [(database, engine)] = self.run(_PLACE, TABLE).fetchall()
        if database is None:
            raise StoreFailed(
                "", "the connection has no database selected; select the one that contains the receiver's tables"
            )
        if engine is not None and text_of(engine) != "InnoDB":
            raise UnsafeStore(
                "",
                f"the table {TABLE} uses the {text_of(engine)} engine, but InnoDB transactions are required. Run "
                f"ALTER TABLE {TABLE} ENGINE = InnoDB",
            )
        connection.autocommit(not self._for_users)
        quoted = text_of(database).replace("`", "``").replace("%", "%%")
        self._settings.database = f"`{quoted}`"


def _with_hex_literals(statement: str, parameters: tuple[object, ...]) -> tuple[str, tuple[object, ...]]:
    """Send bytes as ``X'…'``. Some drivers escape them as text, and in GBK or Shift JIS the backslash then becomes part
    of a character: the data is changed, or the rest of it is read as SQL."""
    placeholders = tuple("X%s" if isinstance(each, bytes) else "%s" for each in parameters)
    return statement % placeholders, tuple(each.hex() if isinstance(each, bytes) else each for each in parameters)


class Sessions:
    """As many as are used at the same time; a few are kept. Shared by threads.

    ``for_users``: their SQL may end the receiver's transaction. What comes after that is refused by the server, since
    the session is READ ONLY, or, after a deadlock, belongs to a new transaction that nobody commits.
    """

    def __init__(self, connect: Connect, settings: Settings, *, for_users: bool = False) -> None:
        self._make = partial(Session, connect, settings, for_users=for_users)
        self._idle: list[Session] = []
        self._closed = False
        tell_of_forks(self)

    def leave_to_parent(self) -> None:
        _left_to_parent.extend(self._idle)
        self._idle = []

    @contextlib.contextmanager
    def borrow(self) -> Iterator[Session]:
        """One that stays usable after a `ReceiverError`, and is closed after any other: an answer may be on its way."""
        if self._closed:
            raise StoreFailed("", "this receiver is closed; nothing was changed")
        try:
            session = self._idle.pop()
        except IndexError:
            session = self._make()
        try:
            yield session
        except ReceiverError:
            if session.roll_back():
                self._give(session)
            raise
        except BaseException:
            session.close()
            raise
        self._give(session)

    def close(self) -> None:
        self._closed = True
        while self._idle:
            self._idle.pop().close()

    def _give(self, session: Session) -> None:
        if self._closed or len(self._idle) >= _IDLE_KEPT:
            session.close()
        else:
            self._idle.append(session)
