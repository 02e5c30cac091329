"""The timeouts of the SQL receivers accept durations. No server is contacted."""

import sqlite3
from contextlib import closing
from datetime import timedelta

import pytest

from zkfence_receivers import MySQLReceiver, PostgresReceiver, SqliteReceiver, Stamp, StoreBusy, aio


@pytest.mark.parametrize(
    ("receiver", "scheme"),
    [(PostgresReceiver, "postgresql"), (aio.PostgresReceiver, "postgresql"), (MySQLReceiver, "mysql")],
)
def test_lock_and_idle_timeouts_are_compared_after_parsing(receiver, scheme):
    url = f"{scheme}://app@127.0.0.1/shop"
    receiver(url, lock_timeout="1m", idle_timeout=timedelta(seconds=59))
    for wrong in ("59s", "soon", "inf"):
        with pytest.raises(ValueError, match="lock_timeout"):
            receiver(url, lock_timeout=wrong, idle_timeout="1m")


def test_sqlite_lock_timeout_accepts_duration_string(tmp_path):
    with (
        SqliteReceiver(tmp_path / "db", lock_timeout="50ms") as store,
        closing(sqlite3.connect(tmp_path / "db")) as writer,
    ):
        writer.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreBusy, match=r"0\.05 s"):
            store.claim("report", Stamp(7, "4711c0ffee/report", "holder"))
