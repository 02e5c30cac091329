"""Conformance tests for SqliteReceiver, sync and async."""

import contextlib
import functools
import resource as limits
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, ClassVar

import pytest

from tests.receivers.tools.variant import Variant
from zkfence_receivers import Action, AlreadyApplied, Reply, SqliteReceiver, Stamp, aio
from zkfence_receivers._sql._lost_responses import BlockRequest
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance

UNSUPPORTED_HOOKS = {
    "restart": "SQLite has no server; the multiprocess tests kill clients instead",
    "plant_older_mark": "there has been no earlier format",
}


class SqliteHarness(Harness):
    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self, path: Path) -> None:
        self._path = path
        SqliteReceiver(path).close()

    def open(self) -> SqliteReceiver:
        return self.opener()()

    def opener(self) -> Callable[[], SqliteReceiver]:
        return functools.partial(SqliteReceiver, self._path)

    def _execute(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with contextlib.closing(sqlite3.connect(self._path, isolation_level=None)) as connection:
            return connection.execute(statement, values).fetchall()

    def data(self, resource: str) -> bytes | None:
        rows = self._execute("SELECT data FROM zkfence_data WHERE resource = ?", resource)
        return rows[0][0] if rows else None

    def plant(self, resource: str, data: bytes) -> None:
        self._execute("INSERT OR REPLACE INTO zkfence_data (resource, data) VALUES (?, ?)", resource, data)

    def forget(self, resource: str) -> None:
        self._execute("DELETE FROM zkfence_marks WHERE resource = ?", resource)
        self._execute("DELETE FROM zkfence_data WHERE resource = ?", resource)

    def set_mark_version(self, resource: str, version: int) -> None:
        self._execute("UPDATE zkfence_marks SET v = ? WHERE resource = ?", version, resource)

    def corrupt_mark(self, resource: str) -> None:
        self._execute("UPDATE zkfence_marks SET holder = x'00' WHERE resource = ?", resource)

    def resets(self, resource: str) -> Sequence[str]:
        rows = self._execute("SELECT record FROM zkfence_resets WHERE resource = ? ORDER BY number", resource)
        return [record for (record,) in rows]

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        before = limits.getrlimit(limits.RLIMIT_FSIZE)
        # Cause a real I/O error during the commit. The limit is high enough to commit only a mark.
        max_size = Path(f"{self._path}-wal").stat().st_size + 100_000
        limits.setrlimit(limits.RLIMIT_FSIZE, (max_size, before[1]))
        try:
            yield
        finally:
            limits.setrlimit(limits.RLIMIT_FSIZE, before)

    def change(self, receiver: Any, resource: str, stamp: Stamp, payload: bytes) -> Reply:
        request = BlockRequest(resource, Action.CHANGE, stamp, payload, False)
        try:
            with receiver._block([request]) as connection:
                connection.set_authorizer(None)  # The authorizer denies user writes to this table.
                statement = "INSERT OR REPLACE INTO zkfence_data (resource, data) VALUES (?, ?)"
                connection.execute(statement, (resource, payload))
        except AlreadyApplied:
            return Reply(duplicate=True)
        return Reply()


class AsyncHarness(SqliteHarness):
    lacks: ClassVar = {
        **UNSUPPORTED_HOOKS,
        "opener": "the sync receiver covers the multiprocess tests",
        "change": "the receiver for asyncio has no transaction()",
    }

    async def open(self) -> aio.Receiver:  # type: ignore[override]
        return aio.in_threads(SqliteReceiver(self._path))


class TestSqlite(ReceiverConformance):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return SqliteHarness(tmp_path / "store.db")


@pytest.mark.slow
class TestSqliteInThreads(Variant):
    required = HOOKS.keys() - AsyncHarness.lacks.keys()

    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return AsyncHarness(tmp_path / "store.db")
