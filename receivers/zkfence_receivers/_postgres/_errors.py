"""Translates psycopg errors into receiver errors."""

from typing import Final

import psycopg
from psycopg import errors

from .._sql._lost_responses import ConnectionLost, Unreachable, connection_lost, unreachable
from ..words import ReceiverError, StoreBusy, StoreFailed, UnsafeStore
from ..words._errors import ReadOnlyServer

_NOT_MIGRATED: Final = (
    errors.UndefinedTable,
    errors.InvalidSchemaName,
    errors.UndefinedColumn,
    errors.UndefinedFunction,
)


def busy(resource: str) -> StoreBusy:
    return StoreBusy(
        resource,
        f"{resource!r}: another transaction locked the mark's row, or one of zkfence's tables, for longer than "
        "lock_timeout; nothing was changed. Look for the blocking session in pg_stat_activity",
    )


def read_only(resource: str, reason: str) -> UnsafeStore:
    return ReadOnlyServer(
        resource,
        f"{f'{resource!r}: ' if resource else ''}the server is read-only, and nothing was changed. If it is a standby, "
        "connect to the primary, and turn off load balancing in any proxy. If it is frozen with "
        f"default_transaction_read_only, retry after the maintenance ({reason})",
    )


def translate(resource: str, error: psycopg.Error | ConnectionLost | Unreachable) -> ReceiverError:
    """Return the receiver error for a failure that certainly changed nothing."""
    text = str(error).strip()
    if isinstance(error, Unreachable):
        return unreachable(resource, error)
    if isinstance(error, ConnectionLost):
        return connection_lost(resource, error)
    if isinstance(error, errors.LockNotAvailable | errors.QueryCanceled):
        return StoreBusy(
            resource,
            f"{resource!r}: the server cancelled the statement, and nothing was changed. Either another session holds "
            f"a conflicting lock, or the role's statement_timeout is too short ({text})",
        )
    if isinstance(error, errors.DivisionByZero):
        return UnsafeStore(
            resource,
            f"{resource!r}: the mark could not be updated, and nothing was changed. Remove the trigger, rule or "
            "row-level policy that suppresses updates on the marks table",
        )
    if isinstance(error, errors.ReadOnlySqlTransaction | errors.FeatureNotSupported):
        # A standby reports "cannot set transaction read-write mode during recovery" as FeatureNotSupported.
        return read_only(resource, text)
    if isinstance(error, _NOT_MIGRATED):
        return StoreFailed(
            resource,
            f"{resource!r}: the receiver's tables do not exist. Run `zkfence receiver migrate STORE` as an "
            f"administrator, or call receiver.migrate(), unless a load or restore has failed ({text})",
        )
    if isinstance(error, errors.InsufficientPrivilege):
        return StoreFailed(
            resource,
            f"{resource!r}: permission denied. The role needs USAGE on the receiver's schema; SELECT, INSERT and "
            f"UPDATE on marks and outbox; those and DELETE on data; and EXECUTE on write_next ({text})",
        )
    return StoreFailed(resource, f"{resource!r}: the database rejected the request, and nothing was changed ({text})")
