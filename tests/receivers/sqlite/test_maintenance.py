"""Dropped tables and replaced files make requests fail, instead of admitting stale holders or losing commits."""

import contextlib
import shutil
import sqlite3
from pathlib import Path

import pytest

from tests.cli.tools.receiver_command import run
from zkfence_receivers import SqliteReceiver, StaleToken, Stamp, StoreFailed, Token, UnsafeStore

TABLES = ("format", "marks", "data", "resets")


def stamp(token: int) -> Stamp:
    return Stamp(Token(token), "0f3c9a1e/orders", f"guid-{token}")


def execute(path: Path, script: str) -> None:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)


def drop(path: Path, *tables: str) -> None:
    execute(path, "".join(f"DROP TABLE zkfence_{table};" for table in tables))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "shop.db"


@pytest.mark.parametrize("tables", [TABLES, ("marks",), ("data",), ("floors",)])
@pytest.mark.parametrize("recreated", [False, True])
def test_dropped_table_is_detected(path: Path, tables: tuple[str, ...], recreated: bool) -> None:
    execute(path, SqliteReceiver.migration())  # like a database of an earlier release
    with SqliteReceiver(path) as running:
        running._raise_floor("0f3c9a1e/", Token(5), all_upgraded=False)
        drop(path, *tables)
        if recreated:
            execute(path, SqliteReceiver.migration())
        with pytest.raises((UnsafeStore, StoreFailed)), running.transaction("r", stamp(7)):
            pass
        with pytest.raises(UnsafeStore, match="was dropped"):
            running._raise_floor("another/", Token(5), all_upgraded=False)
    with pytest.raises(UnsafeStore, match="was dropped"):
        SqliteReceiver(path)
    assert run("check", str(path)).status == 1


def test_operator_can_accept_loss(path: Path) -> None:
    SqliteReceiver(path).close()
    drop(path, *TABLES)
    with pytest.raises(UnsafeStore, match="DROP VIEW zkfence_witness"):
        SqliteReceiver(path)
    execute(path, "DROP VIEW zkfence_witness;" + SqliteReceiver.migration())
    with SqliteReceiver(path) as store:
        store.claim("r", stamp(7)).write(b"accepted")


def test_database_of_earlier_release_opens_while_locked(path: Path) -> None:
    execute(path, "PRAGMA journal_mode = WAL;" + SqliteReceiver.migration())
    with contextlib.closing(sqlite3.connect(path)) as writer:
        writer.execute("BEGIN IMMEDIATE")
        with SqliteReceiver(path, lock_timeout=0.01) as store:
            assert store.mark("r") is None


def test_dump_keeps_marks_and_check_adds_none(path: Path) -> None:
    with SqliteReceiver(path) as store:
        store.claim("r", stamp(7))
    assert run("check", str(path)).status == 0
    with contextlib.closing(sqlite3.connect(path)) as source:
        assert source.execute("SELECT resource FROM zkfence_marks").fetchall() == [("r",)]
        execute(path.with_name("copy.db"), "\n".join(source.iterdump()))
    with SqliteReceiver(path.with_name("copy.db")) as copy, pytest.raises(StaleToken):
        copy.claim("r", stamp(6))


def test_block_fails_if_file_is_replaced_before_its_commit(path: Path) -> None:
    backup = path.with_name("backup.db")
    SqliteReceiver(backup).close()
    with SqliteReceiver(path) as store, pytest.raises(StoreFailed, match="replaced"), store.transaction("r", stamp(7)):
        backup.replace(path)


def test_request_during_move_keeps_the_commits_in_the_wal(path: Path) -> None:
    moved = path.with_name("moved.db")
    with SqliteReceiver(path) as store:
        store.claim("r", stamp(7))
        path.rename(moved)
        with pytest.raises(StoreFailed, match="moved"), store.transaction("r", stamp(8)):
            pass
        assert not path.exists()
        shutil.move(f"{path}-wal", f"{moved}-wal")
    with SqliteReceiver(moved) as store:
        assert store.mark("r").token == 7


def test_connection_and_cursor_end_with_their_block(path: Path) -> None:
    with SqliteReceiver(path) as store:
        with store.transaction("r", stamp(7)) as connection:
            cursor = connection.execute("CREATE TABLE orders (id)")
        with store.transaction("r", stamp(8)):
            for kept in connection, cursor:
                with pytest.raises(sqlite3.ProgrammingError, match="closed"):
                    kept.execute("INSERT INTO orders VALUES (1)")
