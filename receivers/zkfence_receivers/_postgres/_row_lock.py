"""Locks the rows of marks, which serializes requests, and terminates stalled transactions that hold them."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from psycopg import Error, errors

from .._sql._lost_responses import ConnectionLost
from .._sql._orm import OWN_LEVEL
from ..words import Mark, MarkCorrupt, StaleToken, Stamp, StoreFailed
from ._errors import busy
from ._floors import floor_in
from ._schema import Tables, mark_of
from ._settings import RESTORE_TIMEOUT_STATEMENT, PostgresSettings
from ._steps import Reconnect, Restart, Send, Statement, Steps

IsolationLevel = Literal["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
ISOLATION_LEVELS: Final = ("READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")

_LOCK_ATTEMPTS: Final = 20


def check_isolation_level(level: str, *, joined: bool) -> None:
    """Raise ValueError if the level is unknown, or if a non-default level is passed together with an ORM session."""
    if joined and level != ISOLATION_LEVELS[0]:
        raise ValueError(OWN_LEVEL)
    if level not in ISOLATION_LEVELS:
        raise ValueError(f"isolation_level must be one of {', '.join(ISOLATION_LEVELS)}, got {level!r}")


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
    claiming: bool = False,
    restartable: bool = True,
) -> Steps[list[LockedRow]]:
    """Begin a transaction and lock the marks' rows in the order of ``stamps``, which blocks other requests for them.

    A missing row is inserted if its stamp is given, so that concurrent claims block on it. For an ORM's transaction,
    ``isolation`` is ``None``, and ``restartable`` is false if it has already run statements. A serialization failure
    restarts the transaction, and a broken idle connection is replaced once.

    Raises `StoreBusy` after waiting ``lock_timeout`` in total. If ``claiming`` is true, a stalled session that holds
    the row is terminated at that point, and the wait is repeated once.
    """
    replaced, terminated, resource = False, set(), ""
    deadline = time.monotonic() + settings.lock_timeout
    level = f"SET TRANSACTION ISOLATION LEVEL {isolation}, READ WRITE".encode()
    for _ in range(_LOCK_ATTEMPTS):
        locked, first = [], [] if isolation is None else [Statement(level)]
        try:
            for resource, stamp in stamps.items():
                locked.append((yield from _lock_once(tables, settings, resource, stamp, first, deadline)))
                first = [RESTORE_TIMEOUT_STATEMENT]
        except errors.SerializationFailure:
            if not restartable:
                raise
            yield Restart()
        except (errors.LockNotAvailable, errors.QueryCanceled) as error:
            if restartable:
                yield Restart()
            freed = (
                claiming and resource not in terminated and (yield from _terminate_stalled(tables, settings, resource))
            )
            if not (freed and restartable):
                raise busy(resource) from error
            terminated.add(resource)
            deadline = time.monotonic() + settings.lock_timeout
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


def _terminate_stalled(tables: Tables, settings: PostgresSettings, resource: str) -> Steps[bool]:
    """Terminate stalled sessions that lock the row, and return whether any were found. Other roles may be hidden."""
    try:
        [ended] = yield Send((settings.terminate_stalled(tables.advisory_key(resource)),), autocommit=True)
    except Error:
        return False
    return bool(ended.rows)


def _lock_once(
    tables: Tables,
    settings: PostgresSettings,
    resource: str,
    stamp: Stamp | None,
    first: list[Statement],
    deadline: float,
) -> Steps[LockedRow]:
    begin = settings.begin(tables.advisory_key(resource), deadline - time.monotonic())
    *_, server_settings, found = yield Send((*first, begin, tables.lock(resource)))
    settings.check_server(resource, server_settings.rows[0])
    if found.rows:
        return LockedRow(mark_of(resource, found.rows[0]))
    if stamp is None:
        return LockedRow(None)
    reserve = tables.reserve(resource, Mark(stamp.token, None, stamp.lock, stamp.holder))
    try:
        inserted, found, present = yield Send((reserve, tables.lock(resource), tables.present(resource)))
    except Error as error:
        if (floor := floor_in(error)) is None:
            raise
        raise StaleToken(resource, stamp, None, floor=floor) from None
    if inserted.tag == "INSERT 0 1":
        return LockedRow(None, data_present=bool(present.rows))
    if not found.rows:
        raise MarkCorrupt(
            resource,
            "its row cannot be inserted into the marks table (check triggers, rules and policies), or another "
            "client keeps deleting it",
        )
    return LockedRow(mark_of(resource, found.rows[0]))
