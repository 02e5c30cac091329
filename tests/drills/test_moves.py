"""Drills of the runbooks freeze-sql.md and move-sql.md."""

from __future__ import annotations

import re
import uuid

import psycopg
import pymysql
import pytest

from tests.tools.mysql_replica import ReplicatedMySQL
from zkfence_receivers import UnsafeStore
from zkfence_receivers.testing import LocalPostgres

from .tools.bank import UNAVAILABLE
from .tools.procedures import code_blocks, inline_code
from .tools.sites import MySQLSite, PostgresSite


def run_migrations(ledger):
    """Create an application's other tables. The load would double the row of ``plans``, and fail on the other."""
    ledger.sql("CREATE TABLE plans (id char(32) PRIMARY KEY, name text)")
    ledger.sql(f"INSERT INTO plans VALUES ('{uuid.uuid4().hex}', 'free')")
    ledger.sql("CREATE TABLE alembic_version (version_num varchar(32) PRIMARY KEY)")
    ledger.sql("INSERT INTO alembic_version VALUES ('1a')")


def prepare(site, heading):
    """Follow steps 1 and 2. The operator overlooks the migrations' rows until step 2 prints them."""
    run_migrations(site.old)
    run_migrations(site.new)
    site.new.create_table()
    (migrate,) = inline_code("move-sql.md", heading, "zkfence receiver migrate [^`]+")
    site.operator.run(migrate.replace("STORE", f"'{site.new.url}'"))
    if isinstance(site, PostgresSite):
        site.new.protect()
    check_both, *_ = code_blocks("move-sql.md", heading)
    tables = re.findall(r"^INSERT INTO (\S+)", site.operator.run(check_both, status=1), re.MULTILINE)
    assert len(tables) == 2
    for table in tables:
        site.new.sql(f"DELETE FROM {table}")


@pytest.fixture
def postgres_site(cleanup):
    """The old database has the accounts. The new one has only what the migrations create."""
    old, new = LocalPostgres(config={"wal_level": "logical"}), LocalPostgres()
    new._password = old.password
    for server in (old, new):
        with cleanup.enter_context(server).connect(autocommit=True) as connection:
            connection.execute("CREATE DATABASE shop")
    site = PostgresSite(cleanup, old, new)
    site.old.create()
    prepare(site, "Moving PostgreSQL data")
    return site


@pytest.fixture
def mysql_site(cleanup):
    old = cleanup.enter_context(ReplicatedMySQL())
    new = cleanup.enter_context(ReplicatedMySQL(like=old))
    for server in (old, new):
        MySQLSite.create_database(server)
    site = MySQLSite(cleanup, old, new)
    site.old.create()
    prepare(site, "Moving MariaDB and MySQL data")
    return site


def check_result(site):
    for query in ("SELECT * FROM plans", "SELECT * FROM alembic_version"):
        assert site.new.sql(query) == site.old.sql(query) != []
    report = site.operator.run(f"zkfence receiver check '{site.db.url}'")
    assert ("accounts" in report, "subscri" in report) == (True, False)
    assert "read-only" in site.operator.run(f"zkfence receiver check '{site.old.url}'", status=1)


@pytest.mark.parametrize(
    ("kind", "name", "driver"),
    [("postgres", "PostgreSQL", psycopg), ("mysql", "MariaDB and MySQL", pymysql)],
    ids=["postgres", "mysql"],
)
def test_transfers_follow_thaw_and_data_only_move(request, open_bank, kind, name, driver):
    (freeze,) = code_blocks("freeze-sql.md", f"Freezing {name}")
    (thaw,) = code_blocks("freeze-sql.md", f"Thawing {name}")
    check_both, *copy = code_blocks("move-sql.md", f"Moving {name} data")
    site = request.getfixturevalue(f"{kind}_site")
    run = site.operator.run
    bank = open_bank(site.db)
    bank.start()

    with bank.stale_holders():
        run(check_both)
        bank.expected_errors = (*UNAVAILABLE, driver.OperationalError)
        run(freeze)
        bank.wait_for_error(UnsafeStore)
        assert "read-only" in run(check_both, status=1)
        run(thaw)  # the first attempt is abandoned
        bank.wait_for_recovery()

        run(freeze)
        for block in copy:
            run(block.replace("TABLE", "accounts"))
        bank.replay(site.new)  # before a retirement can raise the floor again
        site.move_address()
        bank.wait_for_recovery()

    check_result(site)
    bank.audit()


def test_transfers_follow_move_by_logical_replication(postgres_site, open_bank):
    check_both, _ = code_blocks("move-sql.md", "Moving PostgreSQL data")
    (freeze,) = code_blocks("freeze-sql.md", "Freezing PostgreSQL")
    steps = code_blocks("move-sql.md", "Moving PostgreSQL by logical replication")
    publish, subscribe, uncopied, position, is_confirmed, finish = steps
    site, run = postgres_site, postgres_site.operator.run
    bank = open_bank(site.db)
    bank.start()

    with bank.stale_holders():
        run(check_both)
        run(publish)
        run(subscribe)
        bank.wait_for(lambda: run(uncopied) == "0", "every table is copied")
        assert "subscribes" in run(check_both, status=1)
        bank.wait_for_transfers()
        bank.expected_errors = (*UNAVAILABLE, psycopg.OperationalError)
        run(freeze)
        run(is_confirmed, status=1)
        is_confirmed = is_confirmed.replace("POSITION", run(position))
        bank.wait_for(lambda: run(is_confirmed) == "t", "the subscriber has everything")
        finished = run(finish)
        assert ("setval" in finished, "WARNING" in finished) == (True, False)
        assert "setval" not in run(finish, status=1)
        bank.replay(site.new)  # before a retirement can raise the floor again
        site.move_address()
        bank.wait_for_recovery()

    check_result(site)
    bank.audit()
