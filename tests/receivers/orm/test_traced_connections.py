"""Connections that a tracer has wrapped in a proxy, and connections with their own cursor class."""

import contextlib
import importlib
import sqlite3

import pytest

from zkfence_receivers import Outbox, ReceiverError, SqliteReceiver, StaleToken, TransactionEnded

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import Core, DjangoPsycopg2, only

pytestmark = pytest.mark.slow


@pytest.fixture
def statements():
    """Trace the drivers with OpenTelemetry, and return a function that lists the traced statements."""
    from opentelemetry.instrumentation import dbapi
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with contextlib.ExitStack() as stack:
        for driver in map(importlib.import_module, ("pymysql", "MySQLdb", "sqlite3")):
            dbapi.wrap_connect(__name__, driver, "connect", "sql", tracer_provider=provider)
            stack.callback(dbapi.unwrap_connect, driver, "connect")
        yield lambda: [span.attributes.get("db.statement") for span in exporter.get_finished_spans()]


@only(DjangoPsycopg2, on=Postgres)
def test_composed_statement_runs_on_a_traced_connection(db, orm):
    import wrapt
    from psycopg2 import sql

    connect = orm.session.get_new_connection
    orm.session.get_new_connection = lambda settings: wrapt.ObjectProxy(connect(settings))
    with orm.job({"r": Grant(7)}):
        orm.run(sql.SQL("UPDATE {} SET value = 5").format(sql.Identifier("things")))
    assert db.things == {1: 5}


@only(on=MariaDB)
def test_traced_orm_connection_is_fenced(db, statements, open_orm):
    orm = open_orm()
    handle = orm.claim()
    with orm.block(handle):
        orm.run("UPDATE things SET value = 5")
        Outbox(db.store).add(orm.session, "r", b"mail")
    assert "UPDATE things SET value = 5" in statements()
    with pytest.raises(TransactionEnded), orm.block(handle):
        orm.run("COMMIT")
    db.take_over()
    with pytest.raises(StaleToken), orm.block(handle):
        orm.add(2)
    assert (db.things, len(db.sql("SELECT * FROM zkfence_outbox"))) == ({1: 222}, 1)


@only(Core, on=MariaDB)
@pytest.mark.parametrize("traced", [False, True])
@pytest.mark.parametrize("cursor_class", ["DictCursor", "SSCursor", "SSDictCursor"])
@pytest.mark.parametrize("name", ["pymysql", "MySQLdb"])
def test_factory_keeps_its_tracer_and_cursor_class_for_user_sql(db, request, name, cursor_class, traced):
    statements = traced and request.getfixturevalue("statements")
    driver, cursors = map(importlib.import_module, (name, f"{name}.cursors"))
    url = db.engine_url("mysqldb", None)
    login = url.translate_connect_args(username="user")
    store = db.open(lambda: driver.connect(**login, cursorclass=getattr(cursors, cursor_class)))
    store.migrate()
    handle, late = store.claim("r", Grant(7)), None
    handle.write(b"data")
    for _ in range(2):
        with handle.transaction() as connection:
            if late is not None:  # it belongs to the same server session
                with pytest.raises(ReceiverError, match="has ended"):
                    late.execute("UPDATE things SET value = 111")
            late = connection.cursor()
            late.execute("SELECT value FROM things")
            assert list(late.fetchall()) == [{"value": 0} if "Dict" in cursor_class else (0,)]
            Outbox(store).add(connection, "r", b"mail")
            assert isinstance(connection, driver.connections.Connection)
    assert (handle.read(), len(db.sql("SELECT * FROM zkfence_outbox"))) == (b"data", 2)
    assert not traced or "SELECT value FROM things" in statements()


def test_traced_sqlite_is_fenced(statements, tmp_path):
    with SqliteReceiver(tmp_path / "shop.db", durability="asserted") as store:
        handle, outbox = store.claim("r", Grant(7)), Outbox(store)
        with handle.transaction() as connection:
            connection.cursor().execute("CREATE TABLE things (id)")
            outbox.add(connection, "r", b"mail")
            assert isinstance(connection, sqlite3.Connection)
        with pytest.raises(TransactionEnded), handle.transaction() as connection:
            connection.commit()
        store.claim("r", Grant(8))
        with pytest.raises(StaleToken), handle.transaction():
            pass
    assert "CREATE TABLE things (id)" in statements()
