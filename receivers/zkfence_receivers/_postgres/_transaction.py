"""``transaction()``: the user's own SQL between the lock of the mark's row and the commitment."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace

import psycopg
from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus

from .._delivery import Block, BlockRequest, Lost, Unreachable, noting
from .._orm import Joined
from ..words import (
    AlreadyApplied,
    Mark,
    OutcomeUnknown,
    ReceiverError,
    StoreFailed,
    TransactionEnded,
    Verdict,
)
from ._errors import translate
from ._lock import IsolationLevel, lock
from ._protocol import Protocol
from ._schema import mark_of
from ._settings import END, JOIN
from ._steps import Commit, Reconnect, Rollback, Send, Statement, Steps, driver_error, status_of


@dataclass(frozen=True, slots=True)
class NumberedBlock(Block):
    """``transaction``: PostgreSQL's number of it. ``label``: what `JOIN` has set. ``outer``: it is part of a larger
    transaction, which an error in the block must leave alone."""

    transaction: bytes | None
    label: bytes | None = None
    outer: bool = False


def join_block(protocol: Protocol, request: BlockRequest, joined: Joined) -> Steps[NumberedBlock]:
    """`open_block` in an ORM's transaction, which may have begun already. Raises TypeError if it has written."""
    label = None
    if status_of(joined.connection) is not TransactionStatus.IDLE:
        try:
            [result] = yield Send((Statement(JOIN, (request.digest,)),))
        except (psycopg.Error, Lost) as error:
            raise translate(request.resource, error) from error
        [[has_written, label]] = result.rows
        if has_written and joined.commits:
            raise TypeError(
                "this session has written or locked rows before transaction(), perhaps through autoflush, and has been "
                "rolled back. Those writes may rest on outdated values, and their row locks would block the next "
                "holder without a timeout. Make them inside the block, or keep them pending with session.no_autoflush"
            )
    block = yield from open_block(protocol, request, None)
    return replace(block, label=label, outer=not joined.commits)


def open_block(protocol: Protocol, request: BlockRequest, isolation: IsolationLevel | None) -> Steps[NumberedBlock]:
    """Begin, lock, judge, and record the request's number: it is there when the transaction is committed, and only
    then, whoever commits it."""
    resource = request.resource
    try:
        if isolation == "READ COMMITTED" and (block := (yield from _open_next(protocol, request))):
            return block
        locked = yield from lock(protocol.tables, protocol.settings, resource, request.stamp, isolation)
        decision = request.judge(locked.mark, data_present=locked.data_present)
        assert decision.mark is not None
        if decision.verdict is Verdict.DUPLICATE:
            raise AlreadyApplied(resource, request.stamp)
        # One statement: what psycopg sends at the end of a pipeline makes the server forget idle_timeout.
        [updated] = yield Send((protocol.tables.update(resource, decision.mark),))
    except (psycopg.Error, Lost, Unreachable) as error:
        raise translate(resource, error) from error
    return NumberedBlock(request, locked.mark, decision.mark, updated.rows[0][0])


def _open_next(protocol: Protocol, request: BlockRequest) -> Steps[NumberedBlock | None]:
    """One round trip, where this receiver knows what the mark should be. ``None``: it has to be done in full, and
    nothing was."""
    resource, settings, tables = request.resource, protocol.settings, protocol.tables
    expected = protocol.cache.expected(request)
    if expected is None:
        return None
    known, mark = expected
    try:
        [begun] = yield Send((tables.begin_next(resource, known, mark, settings.parameters(tables.number(resource))),))
    except Lost:
        yield Reconnect()
        return None
    except psycopg.Error:  # in full it works, or says why not
        yield Rollback()
        return None
    if not begun.rows:
        yield Rollback()
        return None
    [[transaction, *row]] = begun.rows
    settings.judge(resource, row)
    return NumberedBlock(request, known, mark, transaction)


def close_block(protocol: Protocol, block: NumberedBlock, status: TransactionStatus) -> Steps[None]:
    """Commit. ``status`` is the connection's when the user's block is done.

    psycopg's errors come out of it as they are: a deferred constraint, a serialization failure. Nothing stays then.
    """
    resource = block.request.resource
    if status is TransactionStatus.INERROR:
        yield Rollback()
        try:
            yield from _decide(protocol, block, None, by_hand=True)
        except TransactionEnded as ended:
            if ended.committed:
                raise
        raise StoreFailed(
            resource,
            f"{resource!r}: the block continued after a statement failed, so nothing was committed. Let errors "
            "propagate out of the block, or wrap statements that may fail in conn.transaction()",
        )
    if status is TransactionStatus.ACTIVE:
        raise StoreFailed(
            resource,
            f"{resource!r}: a command such as COPY was not finished when the block exited; nothing was committed",
        )
    if status is TransactionStatus.UNKNOWN:
        yield from _decide(
            protocol, block, Lost(psycopg.OperationalError("disconnected inside the block")), by_hand=True
        )
        return
    try:
        same = False
        if status is TransactionStatus.INTRANS:
            [end] = yield Send((END,))
            [[transaction, label, _]] = end.rows
            same = transaction == block.transaction and block.label in (None, label)
        if not same:
            yield Rollback()
            yield from _decide(protocol, block, None, by_hand=True)
            return
        yield Commit()
    except Lost as error:
        yield from _decide(protocol, block, error, by_hand=False)
    protocol.cache.put(resource, block.mark)


def explain_error(protocol: Protocol, block: NumberedBlock, status: TransactionStatus, error: Exception) -> Steps[None]:
    """For an ``error`` that has ended the user's block, to be raised as it is. Where the connection was lost because he
    stood still and was replaced, or the server has refused what he did after he had ended the transaction by hand, that
    is raised here in its place."""
    cause = driver_error(error)
    if status is TransactionStatus.UNKNOWN:
        if cause is not None:
            with suppress(StoreFailed, OutcomeUnknown):  # they tell no more than the error itself
                yield from _decide(protocol, block, Lost(cause), by_hand=True)
        return
    if block.outer:
        return
    try:
        yield Rollback()
    except (psycopg.Error, Lost):  # in the middle of a COPY; the connection will be closed
        return
    with nullcontext() if isinstance(cause, ReadOnlySqlTransaction) else noting(error):
        yield from _decide(protocol, block, None, by_hand=True)


def _decide(protocol: Protocol, block: NumberedBlock, lost: Lost | None, *, by_hand: bool) -> Steps[None]:
    """Whether the transaction was committed; if not, why. ``by_hand``: the block itself may have ended it."""
    request, resource = block.request, block.request.resource
    try:
        if lost is not None:
            yield Reconnect()
        mark, aborted = yield from _look_back(protocol, block, alone=True)
        if not aborted:
            # Who has the mark's row knows that it has ended.
            yield from lock(protocol.tables, protocol.settings, resource, None, "READ COMMITTED")
            mark, aborted = yield from _look_back(protocol, block)
            # The primary shows a commit that no synchronous standby has yet. A later commit waits for both.
            yield Commit() if block.shows_in(mark) else Rollback()
    except (psycopg.Error, Lost, Unreachable, ReceiverError) as error:
        reason = f"the connection was lost, and checking the outcome failed: {error}"
        raise OutcomeUnknown(resource, request.stamp, reason, block=True) from error
    block.decide(mark, lost, by_hand=by_hand, aborted=aborted)


def _look_back(protocol: Protocol, block: NumberedBlock, *, alone: bool = False) -> Steps[tuple[Mark | None, bool]]:
    """The mark as it is, and whether the block's transaction is known to have left nothing."""
    resource = block.request.resource
    [found] = yield Send((protocol.tables.afterwards(resource, block.transaction),), alone=alone)
    [[*columns, became]] = found.rows
    return None if columns[0] is None else mark_of(resource, columns), became == b"aborted"
