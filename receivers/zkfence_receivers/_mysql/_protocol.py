"""How one request is judged and carried out: under the lock of its row."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import pymysql

from .._delivery import Block, Delivery, Lost, Unreachable
from .._mark_cache import MarkCache
from .._receiver import ABSENT, EXISTED, Reply, Request, Reset
from ..words import Action, Mark, ReceiverError, StoreFailed, Verdict, with_reply
from . import _tables
from ._connections import ISOLATION, Session, Sessions
from ._errors import has_waited, may_be_done_again, translate
from ._settings import Settings

T = TypeVar("T")


class Locked:
    """A resource whose row is locked in the session's transaction: nobody else judges a request on it until that
    ends."""

    def __init__(
        self, session: Session, settings: Settings, resource: str, isolation: str = ISOLATION, *, block: bool = False
    ) -> None:
        """Begin a transaction and take the row, which is made where there is none."""
        self._session = session
        self._key = resource.encode()
        session.begin(isolation)
        rows = session.run(_tables.LOCK, self._key).fetchall()
        if not rows:
            session.run("ROLLBACK")
            session.begin(isolation)
            session.run(_tables.MAKE, self._key)
            rows = session.run(_tables.LOCK, self._key).fetchall()
        [(mark, *found)] = rows
        self.most_bytes = settings.judge(resource, found)
        self.mark = mark_of(resource, mark)
        if settings.needs_named_lock:
            session.wait_for_named_lock(resource, hold=block)

    def has_data(self) -> bool:
        [(present,)] = self._session.run(_tables.PRESENT, self._key).fetchall()
        return bool(int(present))

    def put(self, mark: Mark) -> None:
        self._session.run(_tables.PUT_MARK, mark.to_json().encode(), self._key)

    def put_both(self, mark: Mark, data: bytes | None) -> None:
        self._session.run(_tables.PUT_BOTH, mark.to_json().encode(), data, self._key)


class Requests:
    """Those of one receiver. Shared by threads."""

    def __init__(self, sessions: Sessions, settings: Settings) -> None:
        self._sessions = sessions
        self._settings = settings
        self.cache = MarkCache()
        self.most_bytes = 0  # of data, that the server takes; as long as nobody has asked, none

    def migrate(self) -> None:
        with self._sessions.borrow() as session:
            for statement in _tables.MIGRATION.split(";\n")[:-1]:
                try:
                    session.first(statement)
                except (pymysql.Error, Lost, Unreachable) as error:
                    raise StoreFailed("", f"the migration failed and may be partly applied: {error}") from error

    def check(self) -> str:
        """Returns the server's version."""
        with self._sessions.borrow() as session, translated(""):
            [found] = session.first("SELECT {1}").fetchall()
            self._settings.judge("", found)
            return session.connection.get_server_info()

    def mark(self, resource: str) -> Mark | None:
        found = self._look(_tables.READ_MARK, resource)
        return mark_of(resource, found[0]) if found else None

    def size(self, resource: str) -> int | None:
        found = self._look(_tables.READ_SIZE, resource)
        return int(found[0]) if found and found[0] is not None else None

    def perform(self, request: Request) -> Reply:
        if request.action is Action.READ:
            mark, data = self._look(_tables.READ, request.resource) or (None, None)
            request.judge(mark_of(request.resource, mark), data_present=data is not None)
            return Reply(data=data, existed=data is not None)
        lost = None
        try:
            if request.action is Action.WRITE and self._write_next(request):
                return Reply()
        except Lost as error:
            lost = error
        self.cache.forget(request.resource)
        delivery = Delivery(request, lost)
        while True:
            try:
                return self.repeat(request.resource, lambda: self._judged(request))
            except (Lost, ReceiverError) as error:
                delivery.failed(error)

    def put_reset(self, reset: Reset) -> None:
        resource = reset.resource
        try:
            self.repeat(resource, lambda: self._reset(reset))
        except Lost as error:
            raise ReceiverError(
                resource, f"{resource!r}: whether the mark was reset is unknown ({error}); inspect it again"
            ) from error.error

    def settled(self, block: Block) -> Mark | None:
        """The mark once the block's transaction has ended. If it shows the block as committed, that is durable."""
        resource = block.request.resource
        with self._sessions.borrow() as session:
            with translated(resource):
                locked = Locked(session, self._settings, resource)
                if locked.mark is None or not block.shows_in(locked.mark):
                    session.run("ROLLBACK")  # on Galera, a write would abort the holder's block on another node
                    return locked.mark
                locked.put(locked.mark)
            session.commit()
            return locked.mark

    def repeat(self, resource: str, attempt: Callable[[], T]) -> T:
        """Do it again where the server has undone it for the sake of somebody else's transaction."""
        deadline = time.monotonic() + self._settings.lock_timeout
        while True:
            try:
                return attempt()
            except pymysql.Error as error:
                if time.monotonic() > deadline:
                    raise translate(resource, error) from error

    def _look(self, statement: str, resource: str) -> tuple[Any, ...] | None:
        with self._sessions.borrow() as session, translated(resource):
            return session.first(statement, resource.encode()).fetchone()

    def _write_next(self, request: Request) -> bool:
        """One round trip, where this receiver knows what the mark should be: the change is made if it still is that.

        ``False``: nothing was changed, it has to be done in full.
        """
        resource, expected = request.resource, self.cache.expected(request)
        if expected is None or len(request.payload) > self.most_bytes:
            return False
        known, mark = (each.to_json().encode() for each in expected)
        with self._sessions.borrow() as session:
            if not session.is_alive():
                return False
            try:
                changed = session.run(_tables.PUT_NEXT, mark, request.payload, resource.encode(), known).rowcount
            except pymysql.Error as error:  # in full it works, or says why not
                if has_waited(error):
                    raise translate(resource, error) from error
                return False
        if changed:
            self.cache.put(resource, expected[1])
        return bool(changed)

    def _judged(self, request: Request) -> Reply:
        """Raises `Lost` only where the commitment was not answered."""
        resource = request.resource
        with self._sessions.borrow() as session:
            with translated(resource):
                locked = Locked(session, self._settings, resource)
                self.most_bytes = locked.most_bytes
                request.check_fits(locked.most_bytes)
                decision = request.judge(locked.mark, data_present=locked.mark is not None or locked.has_data())
                mark = decision.mark
                assert mark is not None
                reply = Reply()
                if decision.verdict is Verdict.DUPLICATE:
                    reply = Reply(existed=mark.reply == EXISTED, duplicate=True)
                    locked.put(mark)
                elif request.action is Action.WRITE:
                    locked.put_both(mark, request.payload)
                elif request.action is Action.DELETE:
                    reply = Reply(existed=locked.has_data())
                    mark = with_reply(mark, request.stamp, EXISTED if reply.existed else ABSENT)
                    locked.put_both(mark, None)
                elif not (self._settings.is_galera and request.stamp.token < mark.token):  # an older reader's claim
                    locked.put(mark)
            session.commit()
        if request.stamp.op is not None:
            self.cache.put(resource, mark)
        return reply

    def _reset(self, reset: Reset) -> None:
        resource = reset.resource
        with self._sessions.borrow() as session:
            with translated(resource):
                locked = Locked(session, self._settings, resource)
                if locked.mark != reset.before:
                    raise ReceiverError(resource, f"{resource!r}: the mark was changed concurrently; inspect it again")
                locked.put(reset.after)
                session.run(_tables.PUT_RESET, resource.encode(), reset.to_json().encode())
            session.commit()


def mark_of(resource: str, found: bytes | None) -> Mark | None:
    """Raises `MarkCorrupt`."""
    return None if found is None else Mark.from_json(found, resource)


@contextlib.contextmanager
def translated(resource: str) -> Iterator[None]:
    """For what commits nothing. What may be done again comes out as it is, for `Requests.repeat`."""
    try:
        yield
    except (pymysql.Error, Lost, Unreachable) as error:
        if may_be_done_again(error):
            raise
        raise translate(resource, error) from error
