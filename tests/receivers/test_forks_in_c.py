"""After a fork that skips Python's hooks, as uWSGI's does, the child shares nothing with its parent."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.tiers import slow

from .orm.tools.databases import MariaDB, Postgres
from .tools.store_urls import url_of
from .tools.uwsgi_workers import outcomes_under_uwsgi

SCENARIOS = Path(__file__).with_name("tools") / "forks_in_c.py"

READ_IN_CHILD = f"""
import runpy
globals().update(runpy.run_path({str(SCENARIOS)!r}))

def read():
    with raises(StoreFailed, "forked"):
        store.mark("r")

store = open_receiver(sys.argv[1])
store.claim("r", stamp(1))
join(start_child(read))
"""


def run(scenario, *arguments):
    run_python(SCENARIOS, scenario, *arguments)


def run_python(*arguments):
    done = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr


@pytest.fixture(params=[Postgres, MariaDB])
def db(request):
    with contextlib.closing(request.param(request.getfixturevalue(request.param.server_fixture))) as database:
        yield database


def test_child_neither_uses_nor_closes_parents_sql_connection(db):
    run("sql_connections_are_not_shared", url_of(db))


@pytest.mark.parametrize("db", slow(Postgres), indirect=True)
def test_child_neither_uses_nor_closes_parents_asyncio_connection(db):
    run("asyncio_connections_are_not_shared", db.server.dsn, db.schema)


@pytest.mark.parametrize("db", [Postgres, *slow(MariaDB)], indirect=True)
def test_child_cannot_commit_parents_block(db):
    run("child_cannot_commit_block", url_of(db))
    assert db.things == {1: 0}


def test_child_waits_for_file_lock_that_parent_holds(tmp_path):
    run("file_lock_excludes_child", tmp_path)


def test_sqlite_rejects_child_only_if_it_inherited_a_connection(tmp_path):
    run("sqlite_works_only_if_no_connection_is_inherited", tmp_path / "shop.db")


def test_sqlite_rejects_child_whose_first_request_is_a_read(tmp_path):
    run_python("-c", READ_IN_CHILD, tmp_path / "shop.db")


def test_closing_inherited_sqlite_receiver_loses_no_commit(tmp_path):
    run("sqlite_child_does_not_delete_newer_log", tmp_path / "shop.db")


LISTENS_ON_IMPORT = """
import os, queue, threading, uwsgi
from zkfence_receivers import MemoryReceiver, Stamp, events

application, seen = print, queue.SimpleQueue()
events.listen(seen.put)
threads_at_fork = threading.active_count()

def work():
    MemoryReceiver().claim(str(os.getpid()), Stamp(1))
    with open("outcomes", "a") as file:
        print(threads_at_fork, seen.get().resource == str(os.getpid()), file=file)

uwsgi.post_fork_hook = work
"""


@pytest.mark.slow
@pytest.mark.parametrize("options", [["--master"], []], ids=["master", "no master"])
def test_listener_works_in_uwsgis_workers_and_has_no_thread_at_the_fork(tmp_path, options):
    """A thread that waits during such a fork crashes about one worker in a hundred."""
    assert outcomes_under_uwsgi(LISTENS_ON_IMPORT, tmp_path, options) == 2 * ["1 True"]


def test_hooks_run_once_before_any_thread_continues():
    run("hooks_run_once_before_any_thread_continues")
