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
from .tools.ledgers import PostgresLedger
from .tools.procedures import code_blocks, inline_code
from .tools.sites import MySQLSite, PostgresSite


def run_migrations(ledger):
    """Create an application's other tables. A naive load would double the rows of ``plans`` and ``audit``."""
    ledger.sql("CREATE TABLE plans (id char(32) PRIMARY KEY, name text)")
    ledger.sql(f"INSERT INTO plans VALUES ('{uuid.uuid4().hex}', 'free')")
    ledger.sql("CREATE TABLE alembic_version (version_num varchar(32) PRIMARY KEY)")
    ledger.sql("INSERT INTO alembic_version VALUES ('1a')")
    ledger.sql("CREATE TABLE orders (id serial PRIMARY KEY)")
    ledger.sql("CREATE TABLE audit (id serial PRIMARY KEY, order_id integer)")
    action = "INSERT INTO audit (order_id) VALUES (NEW.id)"
    if isinstance(ledger, PostgresLedger):
        ledger.sql(f"CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {action}; RETURN NEW; END'")
        action = "EXECUTE FUNCTION audit()"
        ledger.sql("CREATE MATERIALIZED VIEW totals AS SELECT count(*) FROM orders")
        ledger.sql("CREATE MATERIALIZED VIEW report AS SELECT * FROM totals")
    ledger.sql(f"CREATE TRIGGER audit AFTER INSERT ON orders FOR EACH ROW {action}")


def add_order(ledger):
    ledger.sql("INSERT INTO orders VALUES (DEFAULT)")


def prepare(site, heading, options=""):
    """Follow steps 1 and 2. The operator overlooks the migrations' rows until step 2 prints them."""
    run = site.operator.run
    run_migrations(site.old)
    add_order(site.old)
    site.old.sql("SELECT * FROM information_schema.tables WHERE table_name = 'orders'")  # MySQL caches the counter
    add_order(site.old)
    add_order(site.old)
    site.old.sql("DELETE FROM orders WHERE id = 3")  # only the counter remembers this key
    run_migrations(site.new)
    site.new.create()  # these migrations also fill and protect the accounts

    check_both, *_ = code_blocks("move-sql.md", heading)
    run(re.sub(r"(pg_|mysql)dump", "false", check_both), status=1)
    tables = set(re.findall(r"^INSERT INTO (\S+)", run(check_both, status=1), re.MULTILINE))
    assert len(tables) == 3
    step = "\n".join(inline_code("move-sql.md", "Moving PostgreSQL data", "zkfence receiver [^`]+"))
    unprotect, migrate = step.replace("TABLE", "accounts").replace("STORE", f"'{site.new.url}'").splitlines()
    run(unprotect)
    for table in tables:
        site.new.sql(f"DELETE FROM {table}")
    run(f"{migrate} {options}")
    site.new.protect()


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
    heading = "Moving MariaDB and MySQL data"
    prepare(site, heading, *inline_code("move-sql.md", heading, "--routines"))
    return site


def check_result(site):
    for table in ("plans", "alembic_version", "orders", "audit"):
        query = f"SELECT * FROM {table} ORDER BY 1"
        assert site.new.sql(query) == site.old.sql(query) != []
    if isinstance(site, PostgresSite):
        assert site.new.sql("SELECT * FROM report") == [(2,)]
    add_order(site.new)
    assert site.new.sql("SELECT order_id FROM audit ORDER BY id") == [(1,), (2,), (3,), (4,)]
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
            run(block)
        run(copy[0], status={"postgres": 3, "mysql": 1}[kind])  # pasting it again must change nothing
        bank.replay(site.new)  # before a retirement can raise the floor again
        site.move_address()
        bank.wait_for_recovery()

    check_result(site)
    bank.audit()


def test_transfers_follow_move_by_logical_replication(postgres_site, open_bank):
    check_both, _, refresh = code_blocks("move-sql.md", "Moving PostgreSQL data")
    (freeze,) = code_blocks("freeze-sql.md", "Freezing PostgreSQL")
    steps = code_blocks("move-sql.md", "Moving PostgreSQL by logical replication")
    publish, subscribe, uncopied, position, is_confirmed, finish = steps
    site, run = postgres_site, postgres_site.operator.run
    site.old.sql("CREATE UNLOGGED TABLE scratch (id integer PRIMARY KEY); CREATE TABLE tags (name text)")
    assert sorted(run(publish, status=1).split()) == ["scratch", "tags"]
    site.old.sql("DELETE FROM tags")  # would fail if the table had been published
    site.old.sql("DROP TABLE scratch; ALTER TABLE tags REPLICA IDENTITY FULL")
    site.new.sql("CREATE TABLE tags (name text)")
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
        run(refresh)
        bank.replay(site.new)  # before a retirement can raise the floor again
        site.move_address()
        bank.wait_for_recovery()

    check_result(site)
    bank.audit()
