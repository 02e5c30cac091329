"""Tests that the store fixtures reset the store for each test, using a separate database on each shared server."""

import contextlib
import functools
import uuid
from types import SimpleNamespace

import psycopg
import pymysql
import pytest

from zkfence_receivers import Outbox
from zkfence_receivers.conformance import Grant


@pytest.fixture(scope="module")
def zkfence_postgres(zkfence_postgres):
    with _database(zkfence_postgres) as name:
        dsn = f"{zkfence_postgres.dsn} dbname={name}"
        yield SimpleNamespace(dsn=dsn, connect=functools.partial(psycopg.connect, dsn))


@pytest.fixture(scope="module")
def zkfence_mariadb(zkfence_mariadb):
    with _database(zkfence_mariadb) as name:
        url = zkfence_mariadb.url_at(zkfence_mariadb.port, name)
        yield SimpleNamespace(url=url, connect=functools.partial(zkfence_mariadb.connect, database=name))


@contextlib.contextmanager
def _database(server):
    name = f"t_{uuid.uuid4().hex[:12]}"
    with server.connect(autocommit=True) as connection:
        connection.cursor().execute(f"CREATE DATABASE {name}")
        yield name
        connection.cursor().execute(f"DROP DATABASE {name}")


@pytest.mark.parametrize("run", range(2))
@pytest.mark.parametrize(("kind", "outbox"), [("postgres", "zkfence.outbox"), ("mariadb", "zkfence_outbox")])
def test_store_is_reset_and_tables_stay_protected(request, kind, outbox, run):
    store = request.getfixturevalue(f"zkfence_{kind}_store")
    with request.getfixturevalue(f"zkfence_{kind}").connect(autocommit=True) as connection:
        cursor = connection.cursor()
        # The table is created in the first run and already exists in the second.
        with contextlib.suppress(psycopg.errors.DuplicateTable, pymysql.OperationalError):
            cursor.execute("CREATE TABLE orders (id integer)")
            store.protect("orders", resource="order-{id}")
        with pytest.raises((psycopg.Error, pymysql.Error), match="unfenced write"):
            cursor.execute("INSERT INTO orders VALUES (7)")
        cursor.execute(f"SELECT count(*) FROM {outbox}")
        assert (cursor.fetchone(), store.mark("order-7"), store.size("order-7")) == ((0,), None, None)
    order = store.claim("order-7", Grant(7))
    order.write(b"data")
    with order.transaction() as connection:
        Outbox(store).add(connection, "order-7", b"mail")
