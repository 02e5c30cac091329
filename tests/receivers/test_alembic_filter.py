"""Alembic's autogenerate must see none of the receivers' tables, and all of the application's."""

import contextlib
import sqlite3

import sqlalchemy

from zkfence_receivers import Outbox, SqliteReceiver, Stamp, Token, alembic_include_object

from .postgres.tools.bench import Bench as PostgresBench


def dropped(url: str, connect, schema: str | None = None) -> set[str]:
    """Return the tables that autogenerate would drop if there were no models, calling the filter as Alembic does."""
    engine, found = sqlalchemy.create_engine(url, creator=connect), sqlalchemy.MetaData()
    found.reflect(engine, schema=schema)
    engine.dispose()
    assert len(found.tables) > 5
    return {each.name for each in found.tables.values() if alembic_include_object(each, each.name, "table", True, None)}


def test_postgres_tables_are_excluded_in_any_schema(zkfence_postgres) -> None:
    with contextlib.closing(PostgresBench(zkfence_postgres)) as bench:
        assert dropped("postgresql+psycopg://", zkfence_postgres.connect, bench.schema) == {"rows"}


def test_sqlite_tables_are_excluded_but_not_namesakes(tmp_path) -> None:
    path = tmp_path / "shop.db"
    with SqliteReceiver(path) as store, store.transaction("r", Stamp(Token(7), "0f3c9a1e/r")) as connection:
        Outbox(store).add(connection, "r", b"mail")
        connection.execute("CREATE TABLE marks (pupil TEXT, grade INTEGER)")
    assert dropped("sqlite://", lambda: sqlite3.connect(path)) == {"marks"}
