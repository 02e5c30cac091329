"""Tests for `zkfence receiver protect` and `unprotect`, and for `check` on protected tables."""

import contextlib
import json

import psycopg
import pymysql
import pytest

from zkfence_receivers import MySQLReceiver, PostgresReceiver

from ..receivers.mysql.tools import bench as mysql
from ..receivers.postgres.tools import bench as postgres
from .tools.receiver_command import run


class Postgres(postgres.Bench):
    def __init__(self, request):
        super().__init__(request.getfixturevalue("zkfence_postgres"))
        server, self.table = self.server, f"{self.schema}.rows"
        place = f"postgres:{server.password}@{server.host}:{server.port}"
        self.address = f"postgresql+asyncpg://{place}/postgres?schema={self.schema}&max_connections=1"

    def break_a_trigger(self):
        self.sql(f"ALTER TABLE {self.table} DISABLE TRIGGER USER")

    def close(self):
        self.sql("DROP SCHEMA {} CASCADE")
        super().close()


class MariaDB(mysql.Bench):
    def __init__(self, request):
        super().__init__(request.getfixturevalue("zkfence_mariadb"))
        self.address, self.table = f"{self.url()}&max_connections=1", "numbers"
        for statement in run("mysql", "migration", "--routines").stdout.split("$$\n")[1:-1]:
            self.sql(statement)

    def break_a_trigger(self):
        self.sql(f"DROP TRIGGER {self.sql('SHOW TRIGGERS')[0][0]}")


@pytest.fixture(params=[Postgres, MariaDB])
def db(request):
    with contextlib.closing(request.param(request)) as database:
        yield database


def checked(db):
    result = run("check", db.address, "--json")
    found = json.loads(result.stdout)
    return result.status, found["facts"].get(f"protected table {db.table}"), " ".join(found["problems"])


def test_audit_protect_check_and_unprotect_table(db):
    assert run("protect", db.address, db.table, "--resource", "n-{n}", "--audit").status == 0
    db.sql(f"INSERT INTO {db.table} VALUES (1)")
    assert checked(db) == (0, "n-{n} (audit only)", "")

    assert run("protect", db.address, db.table, "--resource", "n-{n}").status == 0
    with pytest.raises((psycopg.Error, pymysql.Error), match="unfenced write"):
        db.sql(f"INSERT INTO {db.table} VALUES (2)")
    assert checked(db) == (0, "n-{n}", "")

    db.break_a_trigger()
    status, _, problems = checked(db)
    assert (status, db.table in problems) == (1, True)

    assert run("unprotect", db.address, db.table).status == 0
    db.sql(f"INSERT INTO {db.table} VALUES (2)")
    assert checked(db) == (0, None, "")

    for table, template, message in (("missing", "n-{n}", "missing"), (db.table, "n-{nope}", "nope")):
        result = run("protect", db.address, table, "--resource", template)
        assert (result.status, message in result.stderr, result.stdout) == (1, True, "")


def test_sql_option_needs_no_connection():
    protect = ("orders", "--resource", "order-{id}", "--audit", "--sql")
    printed = run("protect", "postgresql://127.0.0.1:1/shop?schema=fence", *protect).stdout
    expected = PostgresReceiver.protect_sql("orders", resource="order-{id}", audit=True, schema="fence")
    assert printed.strip() == expected.strip()
    printed = run("unprotect", "mysql://127.0.0.1:1/shop", "orders", "--sql").stdout
    assert printed == MySQLReceiver.unprotect_sql("orders")


def test_protect_rejects_unsupported_store(tmp_path):
    result = run("protect", str(tmp_path / "shop.db"), "orders", "--resource", "orders")
    assert (result.status, "PostgreSQL" in result.stderr, list(tmp_path.iterdir())) == (2, True, [])
