"""A streaming standby of a `LocalPostgres`, the steps of a switchover, and a late cancellation."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from zkfence_receivers.testing import LocalPostgres
from zkfence_receivers.testing._signals import freeze

from .waiting import eventually


class PostgresStandby(LocalPostgres):
    """A copy of the running ``primary`` that follows it asynchronously, with the same password."""

    def __init__(self, primary: LocalPostgres, **options: Any) -> None:
        super().__init__(**options)
        self._primary = primary
        self._password = primary.password

    def _make_cluster(self, initdb: Path) -> None:
        backup = initdb.resolve().with_name("pg_basebackup")
        self._run([backup, "-d", self._primary.dsn, "-D", self._data, "-R", "-c", "fast", "--no-sync"])

    def catch_up(self) -> None:
        """Wait until everything that the primary has committed is visible here."""
        with self._primary.connect(autocommit=True) as primary, self.connect(autocommit=True) as standby:
            position = primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
            replayed = "SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn"
            eventually(lambda: standby.execute(replayed, position).fetchone() == (True,), "the standby catches up")

    def promote(self) -> None:
        with self.connect(autocommit=True) as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)


@contextmanager
def cancelled_once_confirmed(primary: LocalPostgres, backends: list[int]) -> Iterator[None]:
    """Cancel commits just after their wait for a synchronous standby has ended. The block must let that wait end."""
    with ExitStack() as stopped:
        for pid in backends:
            freeze(pid)
            stopped.callback(os.kill, pid, signal.SIGCONT)
        yield
        with primary.connect(autocommit=True) as connection:
            connection.execute("SELECT pg_logical_emit_message(true, '', '')")  # commits are confirmed in order
            for pid in backends:
                connection.execute("SELECT pg_cancel_backend(%s)", [pid])


def restart_as_standby(server: LocalPostgres, primary: LocalPostgres | None = None) -> None:
    """Start a stopped server as a standby, which follows ``primary`` if one is given."""
    data = server.folder / "data"
    (data / "standby.signal").touch()
    with (data / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"primary_conninfo = '{primary.dsn if primary else ''}'\n")
    server.restart()
