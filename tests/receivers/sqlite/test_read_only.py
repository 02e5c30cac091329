"""Read-only SQLite receivers create no files and see every commit."""

import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from zkfence_receivers import SqliteReceiver, StoreFailed, UnsafeStore
from zkfence_receivers._sqlite import _tables
from zkfence_receivers.conformance import Grant


def write(path: Path, token: int, data: bytes) -> None:
    with SqliteReceiver(path) as store:
        store.claim("r", Grant(token)).write(data)


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_reader_creates_no_database_tables_or_wal(tmp_path):
    path = tmp_path / "shop.db"
    with SqliteReceiver(path, read_only=True) as reader:
        assert (reader.snapshot("r"), contents(tmp_path)) == (None, {})
        with closing(sqlite3.connect(path)) as direct:
            direct.execute("CREATE TABLE stock (item)")
        before = contents(tmp_path)
        assert (reader.mark("r"), reader.size("r"), contents(tmp_path)) == (None, None, before)
        write(path, 1, b"data")
        before = contents(tmp_path)
        assert reader.snapshot("r").open().read() == "data"
        with pytest.raises(UnsafeStore, match="read-only"):
            reader.claim("r", Grant(2))
        assert contents(tmp_path) == before


def test_lock_free_read_is_retried_after_concurrent_write(tmp_path, monkeypatch):
    path, size_of, pending = tmp_path / "shop.db", _tables.size_of, [b"longer"]
    write(path, 1, b"old")

    def size_with_concurrent_write(connection, resource):
        size = size_of(connection, resource)
        if pending:
            write(path, 2, pending.pop())
        return size

    monkeypatch.setattr(_tables, "size_of", size_with_concurrent_write)
    assert SqliteReceiver(path, read_only=True).size("r") == 6


@pytest.mark.skipif(os.geteuid() != 0, reason="changing the user requires root")
def test_non_owner_can_read_after_crash_and_never_creates_shm_file(tmp_path):
    with tempfile.TemporaryDirectory() as name:
        crashed = Path(name)
        with SqliteReceiver(tmp_path / "shop.db") as store:
            store.claim("r", Grant(1)).write(b"only in the log")
            shutil.copytree(tmp_path, crashed, dirs_exist_ok=True)
        crashed.chmod(0o777)
        for path in crashed.iterdir():
            path.chmod(0o644)
        reader = SqliteReceiver(crashed / "shop.db", read_only=True, lock_timeout=0)
        os.seteuid(65534)
        try:
            assert reader.size("r") == 15
            (crashed / "shop.db-shm").unlink()
            with pytest.raises(StoreFailed, match="as its owner"):
                reader.size("r")
        finally:
            os.seteuid(0)
        assert sorted(contents(crashed)) == ["shop.db", "shop.db-wal"]
