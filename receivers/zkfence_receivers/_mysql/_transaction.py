"""``transaction()``: the user's own SQL between the lock of the mark's row and the commitment."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Final, Literal

import pymysql

from .._sql._lost_responses import Block, BlockRequest, Lost, noting
from .._sql._open_blocks import OpenBlock
from .._sql._orm import Joined, warning_of_orm_writes
from ..words import OutcomeUnknown, ReceiverError, StoreFailed
from ._connections import Connection, Session, Sessions
from ._errors import NO_SAVEPOINT, READ_ONLY_TRANSACTION, code_of, driver_error, is_lost, may_be_done_again
from ._joined import JoinedSession
from ._opening import Opening
from ._protocol import Requests
from ._settings import Settings

IsolationLevel = Literal["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
ISOLATION_LEVELS: Final = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


class Transactions:
    """Those of one receiver. Shared by threads."""

    def __init__(self, sessions: Sessions, settings: Settings, requests: Requests) -> None:
        self._sessions = sessions
        self._settings = settings
        self._requests = requests

    @contextlib.contextmanager
    def run(
        self, requests: Sequence[BlockRequest], isolation: IsolationLevel, joined: Joined | None = None
    ) -> Iterator[Connection]:
        block, resources = Block(requests), [request.resource for request in requests]
        borrowed = self._join(joined) if joined else self._sessions.borrow(resources, for_users=True)
        with borrowed as session:
            opening = Opening(session, self._settings, self._requests.cache, block, isolation)
            marks = self._requests.repeat(block.resource, opening.run)
            opened = OpenBlock(resources, session.connection)
            try:
                with opened, warning_of_orm_writes(block.resource), session.watch.watching(session.connection):
                    yield session.connection
            except Exception as error:
                if not opened.inherited:
                    self._explain(session, block, error)
                raise
            opened.check_owner()
            try:
                self._close(session, block)
            except pymysql.Error as error:
                self._explain(session, block, error)
                raise
        for resource, mark in zip(resources, marks, strict=True):
            self._requests.cache.put(resource, mark)

    def database(self) -> str:
        """The name of the database that contains the receiver's tables."""
        if not self._settings.database:
            self._requests.check()
        return self._settings.database[1:-1].replace("``", "`").replace("%%", "%")

    @contextlib.contextmanager
    def _join(self, joined: Joined) -> Iterator[Session]:
        self.database()  # not inside the slot, where it would bypass the limit
        with self._sessions.limit.slot(counted=False), contextlib.closing(JoinedSession(joined, self._settings)) as one:
            yield one

    def _close(self, session: Session, block: Block) -> None:
        """Raises PyMySQL's error where the server has undone the transaction for the sake of another one.

        COMMIT has its own round trip. Otherwise a lost response could not be told from a lost request of a block that
        had committed a part by itself, and that block would be reported as complete.
        """
        self._release(session, block)
        try:
            session.commit()
        except Lost as error:
            self._decide(session, block, error, committing=True)

    def _release(self, session: Session, block: Block) -> None:
        """Raise what has become of the transaction where it has ended."""
        try:
            if _has_ended(session):
                self._decide(session, block, None)
        except Lost as error:
            self._decide(session, block, error)

    def _explain(self, session: Session, block: Block, error: Exception) -> None:
        """For an ``error`` that has ended the user's block, to be raised as it is. Where the block had ended its
        transaction before, or the holder was replaced (he stood still, or the claim came through another node of a
        Galera cluster), that is raised here in its place; or noted, where the error has nothing to do with it."""
        cause = driver_error(error)
        code = 0 if cause is None else code_of(cause)
        if code == READ_ONLY_TRANSACTION:
            self._decide(session, block, None)
        elif code == NO_SAVEPOINT:  # the block's own, which may be gone with the transaction
            self._release(session, block)
        elif cause is not None and may_be_done_again(cause):
            with contextlib.suppress(StoreFailed, OutcomeUnknown):  # they tell no more than the error itself
                self._decide(session, block, Lost(cause))
        elif cause is not None and is_lost(session.connection, cause):
            try:
                self._decide(session, block, Lost(cause))
            except (StoreFailed, OutcomeUnknown) as outcome:  # the server has given no reason
                if isinstance(outcome, OutcomeUnknown) and session.watch.may_have_committed:
                    raise
                error.add_note(str(outcome))
        else:
            with contextlib.suppress(Lost, pymysql.Error), noting(error):
                if _has_ended(session):
                    self._decide(session, block, None)

    def _decide(self, session: Session, block: Block, lost: Lost | None, *, committing: bool = False) -> None:
        """Return where the receiver has committed the transaction, and raise what has become of it otherwise.

        ``committing``: the COMMIT was sent. Before that, the block alone can have ended the transaction, and its
        statements tell whether it may have.
        """
        session.close()  # it may have a transaction of the block's own by now
        try:
            found, floors = self._requests.repeat(block.resource, lambda: self._requests.settled(block))
        except (Lost, ReceiverError) as error:
            raise block.unknown(f"the connection was lost, and checking the outcome failed: {error}") from error
        aborted = lost is not None and not (committing or session.watch.may_have_committed)
        if session.is_elsewhere and not (aborted or block.shows_in(found)):
            raise block.unknown("the transaction has ended, and the session and the receiver use different servers")
        block.decide(found, floors, lost, by_hand=not committing, aborted=aborted)


def _has_ended(session: Session) -> bool:
    """Whether the block has ended its transaction: the savepoint is gone with it. Raises `Lost`.

    If not, the row locks suffice from here on, and the named locks are released.
    """
    try:
        session.release("RELEASE SAVEPOINT zkfence")
    except pymysql.Error as error:
        if code_of(error) != NO_SAVEPOINT:
            raise
        return True
    return False
