"""Locks the rows of marks, which serializes requests, and terminates stalled transactions that hold them."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from psycopg import Error, errors

from .._receiver import Request
from .._sql._job import IsolationLevel
from .._sql._lost_responses import BlockRequest, ConnectionLost
from ..words import Mark, MarkCorrupt, StaleToken, Stamp, StoreFailed, Token, UnsafeStore
from ..words._admit import floor_of
from ._errors import busy
from ._floors import NO_TRIGGERS, TRIGGERS_FIRE, floor_in
from ._schema import Tables, from_ascii, mark_of
from ._settings import RESTORE_TIMEOUT_STATEMENT, PostgresSettings
from ._steps import Reconnect, Restart, Row, Send, Statement, Steps

Progress: TypeAlias = tuple[bytes, bytes | None]  # the PID of a COPY, and the bytes that it has processed

READ_FLOORS: Final = "SELECT prefix, token::text FROM {floors} WHERE prefix <> ''"
# For `check_replica`. The first column is true if the store has protected tables, or may have floors that this
# transaction cannot see: only READ COMMITTED is certain to see a new floor. The second is the size of the floors table,
# which does not depend on the snapshot, and is NULL if the table is empty or missing.
_USES_TRIGGERS: Final = """SELECT nullif(size > 0 AND current_setting('transaction_isolation') <> 'read committed'
    OR EXISTS (SELECT FROM pg_trigger WHERE tgfoid = to_regproc(quote_ident({name}) || '.protected')), false),
    nullif(size, 0) FROM pg_relation_size(to_regclass({floors_literal})) AS size"""
# Selects a row if the floor triggers work, or if the schema predates floors and so needs none. The table and the
# function are looked up in the catalogs, with the same snapshot as the triggers. to_regclass() alone ignores the
# snapshot, so after a concurrent migration it would find the table while the triggers still seem to be missing.
_MAY_CREATE_MARK: Final = f"""SELECT WHERE {TRIGGERS_FIRE}
    OR NOT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass({{floors_literal}}))
    AND NOT EXISTS (SELECT FROM pg_proc WHERE oid = to_regproc(quote_ident({{name}}) || '.check_floor'))"""  # noqa: S608
_REPLICA: Final = "session_replication_role = replica disables floors and protected tables. Unset it, and reconnect"
_LOCK_ATTEMPTS: Final = 20
_COPIES: Final = Statement(b"SELECT pid, bytes_processed FROM pg_stat_progress_copy")  # PostgreSQL 14 and later


@dataclass(frozen=True, slots=True)
class LockedRow:
    """A locked row. If the resource is unclaimed, ``mark`` is ``None``; only then is ``data_present`` checked."""

    mark: Mark | None
    data_present: bool = True


def lock(
    tables: Tables,
    settings: PostgresSettings,
    stamps: Mapping[str, Stamp | None],
    isolation: IsolationLevel | None,
    *,
    claims: Sequence[Request] = (),
    lookup: bool = False,
    restartable: bool = True,
) -> Steps[list[LockedRow]]:
    """Begin a transaction and lock the marks' rows in the order of ``stamps``, which blocks other requests for them.

    A missing row is inserted if its stamp is given, so that concurrent claims block on it. For an ORM's transaction,
    ``isolation`` is ``None``, and ``restartable`` is false if it has already run statements. A serialization failure
    restarts the transaction, and a broken idle connection is replaced once.

    Raises `StoreBusy` after waiting ``lock_timeout`` in total. If the requests are ``claims`` that the committed marks
    admit, a stalled session that holds the row is terminated at that point, and the wait is repeated once. A COPY that
    is making progress is not stalled. To detect that, the wait is interrupted ``idle_timeout`` before its end, to note
    how far each COPY has come.

    ``lookup`` means that the caller wants to learn whether an earlier transaction has committed. The rows are then
    locked in READ WRITE mode, which also works if an operator has *frozen* the database by making read-only its
    default.
    """
    replaced, terminated, resource = False, set(), ""
    copies: set[Progress] | None = None
    early = settings.idle_timeout if claims and restartable else 0
    deadline = time.monotonic() + settings.lock_timeout
    mode = f"{isolation}, READ WRITE" if lookup else isolation
    for _ in range(_LOCK_ATTEMPTS):
        locked: list[LockedRow] = []
        try:
            for resource, stamp in stamps.items():
                first = [RESTORE_TIMEOUT_STATEMENT] if locked else []
                until = deadline - (early if copies is None else 0)
                locked.append((yield from _lock_once(tables, settings, resource, stamp, first, until, mode, lookup)))
        except errors.SerializationFailure:
            if not restartable:
                raise
            yield Restart()
        except (errors.LockNotAvailable, errors.QueryCanceled) as error:
            if restartable:
                yield Restart()
            if not claims:
                raise busy(resource) from error
            yield from _check_claims(tables, claims)
            if copies is None:
                copies = yield from _copies()
                deadline = time.monotonic() + settings.idle_timeout
                if restartable:
                    continue
                if copies:
                    # The timeout has aborted the ORM's transaction, which cannot wait for the row again. Sleep instead,
                    # to see whether each COPY makes progress.
                    yield Send((Statement(b"SELECT pg_sleep(%f)" % settings.idle_timeout),), autocommit=True)
            freed = resource not in terminated and (yield from _terminate_stalled(tables, settings, resource, copies))
            if not (freed and restartable):
                raise busy(resource) from error
            terminated.add(resource)
            copies, deadline = None, time.monotonic() + settings.lock_timeout
        except ConnectionLost:
            if replaced or isolation is None:
                raise
            replaced = True
            yield Reconnect()
        else:
            return locked
    raise StoreFailed(
        resource,
        f"{resource!r}: {_LOCK_ATTEMPTS} attempts in a row conflicted with other transactions; nothing was changed",
    )


def _check_claims(tables: Tables, claims: Sequence[Request]) -> Steps[None]:
    """Raise if a waiting claim is already known to be stale, so that it cannot terminate the current holder's session.

    That is so if its grant is known to be lost, or if the committed mark or floor rejects it. Reading those needs no
    lock.
    """
    floors = floors_in((yield from _rows_if_possible(tables.statement(READ_FLOORS))))
    for claim in claims:
        [found] = yield Send((tables.mark(claim.resource),), autocommit=True)
        mark = mark_of(claim.resource, found.rows[0]) if found.rows else None
        claim.judge(mark, data_present=False, floor=floor_of(floors, claim.stamp.lock))
        if isinstance(claim, BlockRequest):
            claim.check()


def check_replica(tables: Tables, resource: str, server: Row, *, retiring: bool = False) -> Steps[None]:
    """Raise if ``session_replication_role`` is ``replica``, which skips triggers, and the store depends on triggers.

    ``server`` is a row of `SERVER_SETTINGS`. If a mark is inserted, call this afterwards, because the first floor may
    be raised at any time before that.
    """
    if server[4] == b"replica":
        [[needed, has_rows]] = (yield Send((tables.statement(_USES_TRIGGERS),)))[0].rows
        if retiring or needed or (has_rows and (yield Send((tables.statement(READ_FLOORS),)))[0].rows):
            raise UnsafeStore(resource, _REPLICA)


def floors_in(rows: list[Row]) -> dict[str, Token]:
    return {from_ascii((prefix or b"").decode()): Token(int(token or 0)) for prefix, token in rows}


def _copies() -> Steps[set[Progress]]:
    return {(pid or b"", done) for pid, done in (yield from _rows_if_possible(_COPIES))}


def _terminate_stalled(tables: Tables, settings: PostgresSettings, resource: str, before: set[Progress]) -> Steps[bool]:
    """Terminate stalled sessions that lock the row, and return whether any were found. Other roles may be hidden."""
    spared = [pid for pid, _ in (yield from _copies()) - before]
    return bool((yield from _rows_if_possible(settings.terminate_stalled(tables.advisory_key(resource), spared))))


def _rows_if_possible(statement: Statement) -> Steps[list[Row]]:
    try:
        [result] = yield Send((statement,), autocommit=True)
    except Error:
        return []
    return result.rows


def _lock_once(
    tables: Tables,
    settings: PostgresSettings,
    resource: str,
    stamp: Stamp | None,
    first: list[Statement],
    deadline: float,
    mode: str | None,
    lookup: bool,
) -> Steps[LockedRow]:
    begin = settings.begin(tables.advisory_key(resource), deadline - time.monotonic())
    *_, server_settings, found = yield Send((*first, begin, tables.lock(resource)), isolation=mode)
    settings.check_server(resource, server_settings.rows[0])
    if found.rows and not lookup:
        yield from check_replica(tables, resource, server_settings.rows[0])
    if found.rows:
        return LockedRow(mark_of(resource, found.rows[0]))
    if stamp is None:
        return LockedRow(None)
    reserve = tables.reserve(resource, Mark(stamp.token, None, stamp.lock, stamp.holder))
    checks = tables.present(resource), tables.statement(_MAY_CREATE_MARK)
    try:
        inserted, found, present, allowed = yield Send((reserve, tables.lock(resource), *checks))
    except Error as error:
        if (floor := floor_in(error)) is None:
            raise
        raise StaleToken(resource, stamp, None, floor=floor) from None
    yield from check_replica(tables, resource, server_settings.rows[0])
    if not allowed.rows:
        raise UnsafeStore(resource, f"{resource!r}: nothing was changed, because {NO_TRIGGERS}")
    if inserted.tag == "INSERT 0 1":
        return LockedRow(None, data_present=bool(present.rows))
    if not found.rows:
        raise MarkCorrupt(
            resource,
            "its row cannot be inserted into the marks table (check triggers, rules and policies), or another "
            "client keeps deleting it",
        )
    return LockedRow(mark_of(resource, found.rows[0]))
