"""A table of jobs that workers share. Whoever was replaced while he was working on a job cannot finish it."""

import os
from collections.abc import Callable
from contextlib import suppress

import psycopg

import zkfence
from zkfence_receivers import PostgresReceiver, StaleToken

OPEN = "SELECT id FROM jobs WHERE result IS NULL ORDER BY id LIMIT 1000"


def work_off(
    zk: zkfence.Client, store: PostgresReceiver, database: psycopg.Connection, work: Callable[[str], str]
) -> None:
    """Do the jobs that are open, and that no other worker is at."""
    for (job,) in database.execute(OPEN).fetchall():
        name = f"job-{job}"  # schedule `zkfence receiver retire STORE job-` to remove the marks
        grant = zkfence.FencedLock(zk, name, temporary=True).try_acquire()
        if grant is None:
            continue
        with grant:
            claimed = store.claim(name, grant)  # from here on, no earlier holder can finish it
            task = database.execute("SELECT task FROM jobs WHERE id = %s AND result IS NULL", [job]).fetchone()
            if task is None:
                continue  # it has been finished since
            result = work(task[0])  # takes hours, and keeps no transaction open
            with claimed.transaction() as connection:
                connection.execute("UPDATE jobs SET result = %s WHERE id = %s", [result, job])


if __name__ == "__main__":
    with (
        zkfence.exit_on_signals() as stopping,
        zkfence.connect(os.environ["ZKFENCE_ZK"]) as zk,
        PostgresReceiver(os.environ["DATABASE_URL"]) as store,
        psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as database,
    ):
        while not stopping.wait(1.0):
            with suppress(zkfence.LockLost, StaleToken):  # another worker has taken over: on to the next job
                work_off(zk, store, database, str.upper)
