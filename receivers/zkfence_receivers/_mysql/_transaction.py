"""``transaction()``: the user's own SQL between the lock of the mark's row and the commitment."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final, Literal

import pymysql

from .._delivery import Block, BlockRequest, Lost, noting
from .._open_blocks import OpenBlock
from .._orm import Joined, warning_of_orm_writes
from ..words import AlreadyApplied, OutcomeUnknown, ReceiverError, StoreFailed, Verdict
from ._connections import Connection, Session, Sessions
from ._errors import NO_SAVEPOINT, READ_ONLY_TRANSACTION, code_of, driver_error, is_lost, may_be_done_again
from ._joined import JoinedSession
from ._protocol import Locked, Requests, translated
from ._settings import Settings

IsolationLevel = Literal["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
ISOLATION_LEVELS: Final = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


class Transactions:
    """Those of one receiver. Shared by threads. ``sessions``: those for users."""

    def __init__(self, sessions: Sessions, settings: Settings, requests: Requests) -> None:
        self._sessions = sessions
        self._settings = settings
        self._requests = requests

    @contextlib.contextmanager
    def run(
        self, request: BlockRequest, isolation: IsolationLevel, joined: Joined | None = None
    ) -> Iterator[Connection]:
        with self._session(joined) as session:
            block = self._requests.repeat(request.resource, lambda: self._open(session, request, isolation))
            opened = OpenBlock(request.resource, session.connection)
            try:
                with opened, warning_of_orm_writes(request.resource):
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

    def _session(self, joined: Joined | None) -> contextlib.AbstractContextManager[Session]:
        if joined is None:
            return self._sessions.borrow()
        if not self._settings.database:
            self._requests.check()  # and find out
        return contextlib.closing(JoinedSession(joined, self._settings))

    def _open(self, session: Session, request: BlockRequest, isolation: IsolationLevel) -> Block:
        """The request's number is there when the transaction is committed, and only then, whoever commits it. A
        savepoint is gone once its transaction has ended, in whatever way."""
        with translated(request.resource):
            locked = Locked(session, self._settings, request.resource, isolation, block=True)
            decision = request.judge(locked.mark, data_present=locked.mark is not None or locked.has_data())
            if decision.verdict is Verdict.DUPLICATE:
                raise AlreadyApplied(request.resource, request.stamp)
            assert decision.mark is not None
            locked.put(decision.mark)
            session.run("SAVEPOINT zkfence")
        return Block(request, locked.mark, decision.mark)

    def _close(self, session: Session, block: Block) -> None:
        """Raises PyMySQL's error where the server has undone the transaction for the sake of another one."""
        self._release(session, block)
        try:
            session.commit()
        except Lost as error:
            self._decide(session, block, error, committing=True)
        self._requests.cache.put(block.request.resource, block.mark)

    def _release(self, session: Session, block: Block) -> None:
        """Raise what has become of the transaction where it has ended."""
        try:
            if _has_ended(session):
                self._decide(session, block, None)
            session.release_named_lock()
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
                error.add_note(str(outcome))
        else:
            with contextlib.suppress(Lost, pymysql.Error), noting(error):
                if _has_ended(session):
                    self._decide(session, block, None)

    def _decide(self, session: Session, block: Block, lost: Lost | None, *, committing: bool = False) -> None:
        """Return where the receiver has committed the transaction, and raise what has become of it otherwise.

        ``committing``: the COMMIT was sent. Before that, the block alone can have ended the transaction, and the last
        answer of the server tells whether it had.
        """
        resource, stamp = block.request.resource, block.request.stamp
        under_way = session.under_way
        session.close()  # it may have a transaction of the block's own by now
        try:
            found = self._requests.repeat(resource, lambda: self._requests.settled(block))
        except (Lost, ReceiverError) as error:
            reason = f"the connection was lost, and checking the outcome failed: {error}"
            raise OutcomeUnknown(resource, stamp, reason, block=True) from error
        aborted = lost is not None and under_way and not committing
        block.decide(found, lost, by_hand=not committing, aborted=aborted)


def _has_ended(session: Session) -> bool:
    """Whether the block has ended its transaction: the savepoint is gone with it. Raises `Lost`."""
    try:
        session.run("RELEASE SAVEPOINT zkfence")
    except pymysql.Error as error:
        if code_of(error) != NO_SAVEPOINT:
            raise
        return True
    return False
