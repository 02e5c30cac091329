"""SqliteReceiver with stopped, killed and forked processes."""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from zkfence_receivers import SqliteReceiver, Stamp, StoreBusy, StoreFailed

SCRIPT = Path(__file__).with_name("tools") / "scenarios.py"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.fixture
def start(path: Path) -> Iterator[Callable[[str], subprocess.Popen[str]]]:
    children: list[subprocess.Popen[str]] = []

    def start(scenario: str) -> subprocess.Popen[str]:
        child = subprocess.Popen(
            [sys.executable, "-W", "error", "-W", "ignore::DeprecationWarning", str(SCRIPT), scenario, str(path)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        children.append(child)
        return child

    yield start
    for child in children:
        child.kill()
        child.communicate()


def finish(child: subprocess.Popen[str]) -> str:
    out, errors = child.communicate(timeout=60)
    assert (child.returncode, errors) == (0, "")
    return out


def wait_until_stopped(child: subprocess.Popen[str]) -> None:
    assert os.WIFSTOPPED(os.waitpid(child.pid, os.WUNTRACED)[1])


def test_store_busy_names_stopped_process_holding_lock(
    path: Path, start: Callable[[str], subprocess.Popen[str]]
) -> None:
    child = start("stop-in-a-transaction")
    wait_until_stopped(child)
    with SqliteReceiver(path, lock_timeout=0.2) as store:
        with pytest.raises(StoreBusy, match=rf"locked by process {child.pid} after 0\.2 s"):
            store.claim("another", Stamp(1, op=1))
        mark = store.mark("r")  # Reads do not block.
        assert mark is not None
        assert mark.token == 7
        child.send_signal(signal.SIGCONT)
        assert finish(child) == "committed\n"
        store.claim("another", Stamp(1, op=1))


def test_killed_process_releases_lock_and_rolls_back(path: Path, start: Callable[[str], subprocess.Popen[str]]) -> None:
    child = start("stop-in-a-transaction")
    wait_until_stopped(child)
    child.kill()
    child.wait()
    with SqliteReceiver(path, lock_timeout=5) as store:
        with store.claim("r", Stamp(8, op=1)).transaction() as connection:
            tables = connection.execute("SELECT name FROM sqlite_master WHERE name = 'from_the_child'").fetchall()
        assert tables == []


def test_fork_between_requests_loses_no_writes(path: Path, start: Callable[[str], subprocess.Popen[str]]) -> None:
    finish(start("fork-between-requests"))
    with SqliteReceiver(path) as store:
        assert store.claim("r", Stamp(9, op=1)).read() == b"two"


@pytest.mark.slow
def test_fork_in_transaction_does_not_affect_database(
    path: Path, start: Callable[[str], subprocess.Popen[str]]
) -> None:
    finish(start("fork-in-a-block"))
    with SqliteReceiver(path) as store:
        assert store.claim("r", Stamp(9, op=1)).read() == b"of the parent again"
    with contextlib.closing(sqlite3.connect(path)) as direct:
        assert direct.execute("SELECT x FROM t").fetchall() == [(2,)]
        assert direct.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


@pytest.mark.slow
def test_fork_while_threads_write(path: Path, start: Callable[[str], subprocess.Popen[str]]) -> None:
    assert json.loads(finish(start("fork-while-threads-write"))) == [True] * 6


@pytest.mark.slow
def test_fork_while_threads_read(path: Path, start: Callable[[str], subprocess.Popen[str]]) -> None:
    assert finish(start("fork-while-threads-read")).strip() == "forked"


CLAIMS = """
import sys
from zkfence_receivers import ReceiverError, SqliteReceiver, Stamp
try:
    with SqliteReceiver(sys.argv[1]) as store:
        store.claim("r", Stamp(20, op=1))
except ReceiverError:  # the database has lost its log
    pass
"""


@pytest.mark.parametrize("deleted", [["-wal"], ["-shm"], ["-wal", "-shm"]])
def test_deleted_wal_or_shm_file_fails_requests(path: Path, deleted: list[str]) -> None:
    """Other processes would recreate these files and lock the new copies, so two writers could run concurrently."""
    with SqliteReceiver(path) as store:
        handle = store.claim("r", Stamp(7, op=1))
        handle.write(b"data")
        for suffix in deleted:
            path.with_name(path.name + suffix).unlink()
        for attempt in (1, 2):
            with pytest.raises(StoreFailed, match="moved, removed or replaced"):
                handle.write(b"late")
            with pytest.raises(StoreFailed), handle.transaction():
                pytest.fail("the block must not run")
            with pytest.raises(StoreFailed, match="moved, removed or replaced"):
                handle.read()
            if attempt == 1:
                subprocess.run([sys.executable, "-c", CLAIMS, str(path)], check=True, timeout=60)
