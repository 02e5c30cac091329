"""A job table shared by several workers. A worker that loses its lock during a job cannot store the result."""

import os
from collections.abc import Callable
from contextlib import suppress

import psycopg

import zkfence
from zkfence_receivers import PostgresReceiver, StaleToken, open_receiver

OPEN = "SELECT id FROM jobs WHERE result IS NULL ORDER BY id LIMIT 1000"


def run_pending_jobs(
    zk: zkfence.Client, store: PostgresReceiver, database: psycopg.Connection, work: Callable[[str], str]
) -> None:
    """Run the pending jobs that no other worker has locked."""
    for (job,) in database.execute(OPEN).fetchall():
        name = f"job-{job}"  # schedule `zkfence receiver retire STORE job-` to remove the marks
        grant = zkfence.FencedLock(zk, name, temporary=True).try_acquire()
        if grant is None:
            continue
        with grant:
            with store.transaction(name, grant) as connection:  # afterwards, earlier holders cannot store a result
                task = connection.execute("SELECT task FROM jobs WHERE id = %s AND result IS NULL", [job]).fetchone()
            if task is None:
                continue  # another worker has finished the job
            result = work(task[0])  # may take hours; no transaction is open
            with store.transaction(name, grant) as connection:
                connection.execute("UPDATE jobs SET result = %s WHERE id = %s", [result, job])


if __name__ == "__main__":
    with (
        zkfence.exit_on_signals() as stopping,
        zkfence.connect() as zk,
        open_receiver(os.environ["DATABASE_URL"], PostgresReceiver) as store,
        psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as database,
    ):
        while not stopping.wait(1.0):
            with suppress(zkfence.LockLost, StaleToken):  # another worker has taken over; continue with other jobs
                run_pending_jobs(zk, store, database, str.upper)
