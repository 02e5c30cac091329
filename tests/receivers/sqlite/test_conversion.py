"""The receiver switches a database to WAL mode only if that cannot break the backups of another program's data."""

import sqlite3
from contextlib import closing

import pytest

from tests.cli.tools.receiver_command import run
from zkfence_receivers import SqliteReceiver, StaleToken, UnsafeStore
from zkfence_receivers.conformance import Grant

TABLE = "CREATE TABLE sales (id INTEGER PRIMARY KEY AUTOINCREMENT);"
ROWS = TABLE + "INSERT INTO sales DEFAULT VALUES;"
SEARCH = "CREATE VIRTUAL TABLE search USING fts5 (body);"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


def execute(path, script):
    with closing(sqlite3.connect(path)) as connection:
        connection.create_collation("custom", lambda a, b: (a > b) - (a < b))
        connection.executescript(script)


def mode(path):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute("PRAGMA journal_mode").fetchone()[0]


def assert_job_works(path):
    with SqliteReceiver(path) as store:
        store.claim("r", Grant(9)).write(b"new")
        assert (store.size("r"), mode(path)) == (3, "wal")


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(ROWS, id="rows"),
        pytest.param(TABLE + 'CREATE TABLE "a ""b" (n); INSERT INTO "a ""b" VALUES (1)', id="quoted name"),
        pytest.param(ROWS + SqliteReceiver.migration(), id="tables from a migration tool"),
        pytest.param(SEARCH + "INSERT INTO search VALUES ('text')", id="virtual table"),
        pytest.param(
            "CREATE TABLE t (k COLLATE custom PRIMARY KEY) WITHOUT ROWID; INSERT INTO t VALUES ('a')", id="collation"
        ),
    ],
)
def test_database_with_rows_is_refused_until_its_owner_converts_it(path, script):
    execute(path, script)
    before = path.read_bytes()
    for durability in "verify", "asserted":
        with pytest.raises(UnsafeStore, match="PRAGMA journal_mode = WAL"):
            SqliteReceiver(path, durability=durability)
    with SqliteReceiver(path, read_only=True) as reader:
        assert reader.mark("r") is None
    assert (path.read_bytes(), list(path.parent.iterdir())) == (before, [path])
    execute(path, "PRAGMA journal_mode = WAL")
    assert_job_works(path)


@pytest.mark.parametrize(
    "script",
    [
        pytest.param("", id="empty file"),
        pytest.param(TABLE + "CREATE VIEW one AS SELECT 1", id="empty table"),
        pytest.param(ROWS + "ANALYZE; DELETE FROM sales", id="rows only in SQLite's tables"),
        pytest.param(TABLE + SqliteReceiver.migration(), id="tables from a migration tool"),
        pytest.param(SEARCH + "CREATE VIRTUAL TABLE areas USING rtree (id, low, high)", id="empty virtual tables"),
    ],
)
def test_database_without_rows_is_converted(path, script):
    execute(path, script)
    assert_job_works(path)


@pytest.mark.parametrize(
    ("has_marks", "change"),
    [(True, ""), (False, ""), pytest.param(True, "DROP VIEW zkfence_witness", id="old release")],
)
def test_restored_store_is_converted(path, tmp_path, has_marks, change):
    with SqliteReceiver(tmp_path / "original.db") as store:
        if has_marks:
            store.claim("r", Grant(8))
    execute(tmp_path / "original.db", f"{ROWS} {change}; VACUUM INTO '{path}'")
    assert mode(path) == "delete"
    assert_job_works(path)
    with SqliteReceiver(path) as store, pytest.raises(StaleToken):
        store.claim("r", Grant(7))


def test_check_reports_the_refusal_and_converts_nothing(path):
    execute(path, TABLE)
    assert (run("check", str(path)).status, mode(path)) == (0, "delete")
    execute(path, "INSERT INTO sales DEFAULT VALUES")
    result = run("check", str(path))
    assert (result.status, "PRAGMA journal_mode = WAL" in " ".join(result.stdout.split())) == (1, True)
    assert mode(path) == "delete"
