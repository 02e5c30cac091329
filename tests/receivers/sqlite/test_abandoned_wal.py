"""Closing a receiver merges the WAL that exited workers left, unless opening the database could do harm."""

import gc
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.tools.programs import Program
from tests.tools.waiting import TIMEOUT
from zkfence_receivers import SqliteReceiver, StoreBusy

SHOP = """
import multiprocessing, os, signal, sys
from concurrent.futures import ProcessPoolExecutor
from zkfence_receivers import SqliteReceiver, Stamp

store = SqliteReceiver("shop.db")

def sell(number):
    with store.transaction("sales", Stamp(1)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS sales (id)")
        connection.execute("INSERT INTO sales VALUES (?)", [number])

def sell_in_pool():
    with ProcessPoolExecutor(2, multiprocessing.get_context("fork")) as pool:
        list(pool.map(sell, range(10)))

def close_and_report_connections(*signal):
    sys.addaudithook(lambda event, _: event == "sqlite3.connect" and print("connected", flush=True))
    store.close()
    print("closed", flush=True)
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "shop.db"


def run(path, program):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", SHOP + program]
    done = subprocess.run(command, cwd=path.parent, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def abandon_wal(path):
    run(path, "sell_in_pool(); os._exit(0)")


def files(path):
    return {each.name: each.read_bytes() for each in path.parent.iterdir()}


def sales_in_copy(path):
    with closing(sqlite3.connect(shutil.copy(path, path.with_name("copy.db")))) as connection:
        return sorted(number for [number] in connection.execute("SELECT id FROM sales"))


@pytest.mark.parametrize("end", ["store.close(); os._exit(0)", "sys.exit()"], ids=["close", "exit"])
def test_database_file_is_complete_after_process_pool(path, end):
    run(path, f"sell_in_pool(); {end}")
    assert list(files(path)) == ["shop.db"]
    assert sales_in_copy(path) == list(range(10))


CELERY = """
from celery import Celery, signals

app = Celery(broker="memory://")
task = app.task(sell)

@signals.worker_ready.connect
def send_tasks(**_):
    for number in range(10):
        task.delay(number)
"""


@pytest.mark.slow
def test_database_file_is_complete_after_celery_prefork_worker(path):
    path.with_name("shop.py").write_text(SHOP + CELERY)
    command = "-m celery -A shop worker --pool=prefork --concurrency=2 --prefetch-multiplier=5 -lINFO"
    with Program(command.split(), path.parent, {}, path.with_name("log")) as worker:
        worker.wait_for("succeeded", 10)
        assert worker.stop() == 0
    assert sales_in_copy(path) == list(range(10))


SIGNAL_WHILE_CONNECTING = """
sell_in_pool()
signal.signal(signal.SIGTERM, close_and_report_connections)

def interrupt(*event):
    if store._database._opening.locked():
        sys.setprofile(None)
        signal.raise_signal(signal.SIGTERM)

sys.setprofile(interrupt)
store.mark("sales")
"""
FORKED_CHILD = """
sell_in_pool()
if not os.fork():
    close_and_report_connections()
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(SIGNAL_WHILE_CONNECTING, id="in a signal handler during a request"),
        pytest.param(FORKED_CHILD, id="in a forked child"),
        pytest.param("sell_in_pool(); store.mark('sales'); close_and_report_connections()", id="already connected"),
        pytest.param("sell_in_pool(); SqliteReceiver('shop.db'); close_and_report_connections()", id="without a WAL"),
    ],
)
def test_close_opens_no_connection(path, program):
    assert run(path, program) == "closed\n"
    assert sales_in_copy(path) == list(range(10))


def test_close_does_not_wait_for_locked_database(path):
    store = SqliteReceiver(path, lock_timeout="1h")
    with closing(sqlite3.connect(path)) as other:
        other.executescript("PRAGMA locking_mode = EXCLUSIVE; CREATE TABLE sales AS SELECT 7 AS id")
        store.close()
    assert sales_in_copy(path) == [7]


def test_closing_read_only_receiver_changes_no_file(path):
    abandon_wal(path)
    before = files(path)
    SqliteReceiver(path, read_only=True).close()
    assert files(path) == before


@pytest.mark.parametrize("replaced", [False, True])
def test_close_keeps_wal_of_moved_database(path, replaced):
    with SqliteReceiver(path):
        abandon_wal(path)
        path.rename(path.with_name("moved.db"))
        if replaced:
            path.touch()
        before = files(path)
    assert files(path) == before


def test_failed_constructor_keeps_wal_of_moved_database(path):
    with closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(StoreBusy) as failure:  # its traceback keeps the receiver alive
            SqliteReceiver(path, lock_timeout=0.01)
    abandon_wal(path)
    path.rename(path.with_name("moved.db"))
    before = files(path)
    del failure
    gc.collect()
    assert files(path) == before
