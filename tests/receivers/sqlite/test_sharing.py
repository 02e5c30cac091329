"""A program that uses only ``transaction()`` shares its database with other connections and processes."""

import sqlite3
from contextlib import closing

import pytest

from zkfence_receivers import SqliteReceiver, Stamp, StoreBusy

from ..tools.uwsgi_workers import outcomes_under_uwsgi


def test_wal_files_remain_between_blocks(tmp_path):
    """Readers without write access need these files, and deleting them locks out all other readers."""
    with SqliteReceiver(tmp_path / "shop.db") as store:
        with store.transaction("a", Stamp(7)):
            pass
        assert {path.name for path in tmp_path.iterdir()} == {"shop.db", "shop.db-wal", "shop.db-shm"}
    assert {path.name for path in tmp_path.iterdir()} == {"shop.db"}


def test_on_connect_waits_for_locked_database(tmp_path):
    def prepare(connection):
        connection.execute("ATTACH ':memory:' AS scratch")  # fails if it is repeated on one connection
        try:
            connection.execute("CREATE TABLE IF NOT EXISTS sales (id)")
        finally:
            other.rollback()

    path = tmp_path / "shop.db"
    with SqliteReceiver(path, on_connect=prepare) as store, closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        with store.transaction("a", Stamp(7)) as connection:
            connection.execute("INSERT INTO sales VALUES (1)")
        assert other.execute("SELECT id FROM sales").fetchall() == [(1,)]


@pytest.mark.parametrize(("sql", "error"), [("CREATE TABLE t (x)", StoreBusy), ("NONSENSE", sqlite3.OperationalError)])
def test_on_connect_raises_store_busy_only_for_a_lock(tmp_path, sql, error):
    path = tmp_path / "shop.db"
    store = SqliteReceiver(path, lock_timeout=0.01, on_connect=lambda connection: connection.execute(sql))
    with store, closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(error), store.transaction("a", Stamp(7)):
            pytest.fail("the block must not run")


APPLICATION = """
import os, uwsgi
from zkfence_receivers import SqliteReceiver, Stamp

application = print
store = SqliteReceiver("shop.db")
with store.transaction("schema", Stamp(1)) as connection:
    connection.execute("CREATE TABLE sales (id)")

def work():
    try:
        with store.transaction("sales", Stamp(1)) as connection:
            connection.execute("INSERT INTO sales VALUES (1)")
        outcome = "open" if os.path.exists("shop.db-wal") else "closed"
    except Exception as error:
        outcome = repr(error)
    with open("outcomes", "a") as file:
        print(outcome, file=file)

uwsgi.post_fork_hook = work
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--master"], []], ids=["master", "no master"])
def test_uwsgi_workers_use_receiver_that_ran_a_block_on_import(tmp_path, options):
    assert outcomes_under_uwsgi(APPLICATION, tmp_path, options) == ["open", "open"]
