"""Drill of docs/runbooks/upgrade-zkfence.md: migrating a real release's schema under old and new workers."""

import os
import subprocess
import sys
from pathlib import Path

import pymysql
import pytest

from tests.compat.tools.baselines import environment_for, sources_of

from .tools.ledgers import MySQLLedger, PostgresLedger
from .tools.procedures import Operator, inline_code

OLD_WORKER = Path(__file__).with_name("tools") / "old_worker.py"


@pytest.fixture
def name():
    """The name of the MySQL database, and of an account that may only call the routines and move savings."""
    return f"drill_{os.urandom(6).hex()}"


@pytest.fixture
def mysql(zkfence_mariadb, name):
    server = MySQLLedger(zkfence_mariadb.url)
    server.sql(f"CREATE DATABASE {name}")
    server.sql(f"CREATE USER {name} IDENTIFIED BY '{name}'")
    return zkfence_mariadb.url_at(zkfence_mariadb.port, name)


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
@pytest.mark.parametrize("kind", ["postgres", "mysql"])
def test_transfers_continue_through_migration(request, cleanup, open_bank, zookeeper, tmp_path, name, kind, release):
    is_mysql, has_routines = kind == "mysql", release != "0.2.0"
    ledger = (MySQLLedger if is_mysql else PostgresLedger)(request.getfixturevalue(kind))
    operator = Operator({"STORE": f"'{ledger.url}'"})
    command, routines = inline_code("upgrade-zkfence.md", "Steps", "zkfence receiver migrate [^`]+|--routines")
    migrate = f"{command} {routines}" if is_mysql else command
    (check,) = inline_code("upgrade-zkfence.md", "Check the result", "zkfence receiver [^`]+")
    ledger.create_table()
    ledger.fill()
    ledger.sql("CREATE TABLE savings (id integer PRIMARY KEY, balance integer)")
    ledger.sql("INSERT INTO savings VALUES (1, 0), (2, 0)")

    sources, output = sources_of(release, tmp_path / "old"), tmp_path / "output"
    old_worker = subprocess.Popen(
        [sys.executable, OLD_WORKER, release, zookeeper, ledger.url, name],
        stdin=subprocess.PIPE,
        stdout=cleanup.enter_context(output.open("w")),
        cwd=sources,
        env=environment_for(sources),
        text=True,
    )
    cleanup.enter_context(old_worker)
    bank = open_bank(ledger)

    def wait_for_old_worker() -> None:
        before = output.stat().st_size
        bank.wait_for(lambda: old_worker.poll() or output.stat().st_size > before + 2, "the old worker proceeds")
        assert old_worker.poll() is None

    bank.wait_for(lambda: old_worker.poll() or "ready" in output.read_text(), "the old schema exists")
    if is_mysql and has_routines:
        ledger.sql(f"GRANT EXECUTE ON PROCEDURE zkfence_fence TO {name}")
        ledger.sql(f"GRANT SELECT, UPDATE ON savings TO {name}")
    if has_routines:
        assert "outdated" in operator.run(check)
    print(file=old_worker.stdin, flush=True)
    bank.workers.start()
    bank.wait_for_transfers()
    if has_routines:
        bank.retirement.start()
        bank.wait_for_progress()
    wait_for_old_worker()

    if is_mysql and has_routines and "MariaDB" not in ledger.sql("SELECT VERSION()")[0][0]:
        bank.expected_errors = (pymysql.OperationalError,)
    operator.run(migrate)
    bank.wait_for_recovery()
    wait_for_old_worker()
    assert "outdated" not in operator.run(check)

    old_worker.stdin.close()
    assert old_worker.wait() == 0
    moved = output.read_text().count(".")
    assert ledger.sql("SELECT balance FROM savings ORDER BY id") == [(moved,), (-moved,)]
    if not has_routines:  # step 4: new features, once every writer is upgraded
        if is_mysql:  # DDL deadlocks with a block that reads the table and then writes to it
            bank.expected_errors = (pymysql.OperationalError,)
        ledger.protect()
        bank.retirement.start()
    bank.wait_for_progress()
    bank.audit()
    assert {error.args[0] for error in bank.errors} <= ({1305, 1370} if has_routines else {1213})
