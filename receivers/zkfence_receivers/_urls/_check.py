"""The health check of the store at a URL, with all its findings, for the commands."""

import copy
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from .._health import StoreReport
from ..words import ReceiverError, UnverifiedStore
from ._open import open_url
from ._parse import StoreUrl
lazy from .._files import _health as files
lazy from .._outbox._health import backlog_warnings  # imports asyncio, which would slow down every command
lazy from .._sqlite import _database, _health


def check_url(url: StoreUrl) -> StoreReport:
    """Open the store as a worker would, run the steps of `Receiver.check`, and describe the store.

    Raises the errors of `open_url`, OSError, and `ReceiverError` if the store cannot be inspected.
    """
    report = StoreReport(url.where)
    with (
        warnings.catch_warnings(action="ignore", category=UnverifiedStore),  # the report repeats them
        report.inspecting(),
        _stand_in_if_new(url) as opened,
        open_url(opened) as receiver,
    ):
        report.where = receiver._where() or url.where
        receiver._run_check(report)
        try:
            receiver._describe_store(report)
        except ReceiverError as error:
            if not report.problems:  # which would explain the error
                report.unknown.append(f"the store could not be fully described: {error}")
        if url.kind in ("postgres", "mysql", "sqlite") and not report.problems:
            report.warnings += backlog_warnings(receiver)
        with suppress(ReceiverError):  # the note is only informational, and the user may lack the permission
            if not report.problems and receiver._has_no_marks() and not receiver._floors():
                report.facts["marks"] = "none: the store is new, or was emptied or restored without them"
    if report.durability == "asserted":
        report.unknown.append("the durability settings were not checked, because durability is asserted")
    return report


@contextmanager
def _stand_in_if_new(url: StoreUrl) -> Iterator[StoreUrl]:
    """Yield ``url``, or a temporary store on the same file system if opening it would create a store."""
    directory = _directory_if_new(url.kind, Path(url.address))
    if directory is None:
        yield url
        return
    try:
        temporary = TemporaryDirectory(prefix=".zkfence-check-", dir=directory)
    except OSError as error:
        raise OSError(f"{directory} is not writable by this user: {error}") from error
    with temporary as path:
        stand_in = copy.copy(url)
        stand_in.address = f"{path}/store"
        yield stand_in


def _directory_if_new(kind: str, path: Path) -> Path | None:
    if kind == "file":
        return path if files.is_new(path) else None
    if kind == "sqlite" and _health.is_new(path):
        _database.DatabaseFile(path, 0).check_location()
        return path.resolve().parent
    return None
