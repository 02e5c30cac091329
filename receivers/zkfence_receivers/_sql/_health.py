"""The parts of the health check that the SQL stores share."""

import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress

from .._health import LOCK, RESOURCE, UNCLAIMED_READ, StoreReport
from .._receiver import Receiver
from .._request import Request
from ..words import Action, ReceiverError, StaleToken, Stamp, StoreFailed, Token
from ._lost_responses import BlockRequest
from ._protection import ProtectedTable


def trial_request() -> BlockRequest:
    """Return the request of a block that claims a new resource. The caller rolls that block back.

    The rollback leaves no test mark behind, so an unused store stays empty and a dump can be restored into it. (A
    committed mark under a fixed name could also be in the dump, and the duplicate key would abort the statement that
    loads all marks.) The name is random so that concurrent checks do not wait for the same row.
    """
    return BlockRequest(f"{RESOURCE}-{os.urandom(8).hex()}", Action.CHANGE, Stamp(Token(1), LOCK), b"", False)


def trial_block(receiver: Receiver, block: Callable[[Sequence[BlockRequest]], AbstractContextManager[object]]) -> None:
    with suppress(_RolledBack, StaleToken), block([trial_request()]):
        raise _RolledBack
    receiver.perform(Request(*UNCLAIMED_READ))


class _RolledBack(Exception):
    pass


@contextmanager
def listing_protected_tables(report: StoreReport) -> Iterator[None]:
    try:
        yield
    except ReceiverError as error:
        report.unknown.append(f"the protected tables could not be listed: {error}")


def add_protected_tables(report: StoreReport, tables: Iterable[ProtectedTable]) -> None:
    for each in tables:
        report.facts[f"protected table {each.table}"] = each.resource + (" (audit only)" if each.audit else "")
        if each.problem:
            report.problems.append(f"protected table {each.table}: {each.problem}")
        if each.warning:
            report.warnings.append(f"protected table {each.table}: {each.warning}")


def columns_by_table(*scripts: str) -> dict[str, list[str]]:
    """Return the columns that our SQL creates. A table of the same name that lacks one is the user's."""
    tables = re.findall(r"(?s)CREATE TABLE IF NOT EXISTS (?:main\.)?(\w+) \((.*?)(?:;|ENGINE)", ";".join(scripts) + ";")
    return {table: re.findall(r"(?:^|,)\s*([a-z_`]+) ", columns) for table, columns in tables}


def foreign_table(table: str) -> StoreFailed:
    return StoreFailed("", f"zkfence needs the name {table}, but it has other columns. If it is yours, rename it")


def several_primaries(evidence: str) -> str:
    return (
        f"{evidence}, so another server may accept writes too. Workers on different servers do not fence each other: "
        "stale writes are accepted, and updates are lost. All workers must use one primary, and no proxy or list of "
        "hosts may switch them to a server that lags"
    )
