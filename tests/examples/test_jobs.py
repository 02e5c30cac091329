"""Tests for examples/jobs.py."""

import psycopg
import pytest

import zkfence
from examples.jobs import run_pending_jobs
from zkfence_receivers import PostgresReceiver, StaleToken

from .tools.takeover import break_current_lock


def test_workers_share_jobs_and_replaced_worker_cannot_commit(
    zk: zkfence.Client, other_zk: zkfence.Client, database: str
) -> None:
    with PostgresReceiver(database) as store, psycopg.connect(database, autocommit=True) as connection:

        def results() -> list[tuple[str | None]]:
            return connection.execute("SELECT result FROM jobs ORDER BY id").fetchall()

        def lose_lock(_: str) -> str:
            run_pending_jobs(other_zk, store, connection, str.upper)
            assert results() == [(None,), ("MILK",)]
            break_current_lock(other_zk, "job-1")
            run_pending_jobs(other_zk, store, connection, str.upper)
            return "late"

        with pytest.raises((zkfence.LockLost, StaleToken)):
            run_pending_jobs(zk, store, connection, lose_lock)
        run_pending_jobs(zk, store, connection, str.lower)
        assert results() == [("TEA",), ("MILK",)]
