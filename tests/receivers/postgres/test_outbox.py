"""PostgreSQL-specific outbox tests. The shared tests are in ``tests/receivers/outbox``."""

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

from zkfence_receivers import Outbox, StoreFailed

from .tools.bench import Bench, Grant


def test_add_accepts_sqlalchemy_session_and_connection(bench: Bench) -> None:
    store = bench.open()
    handle, outbox = store.claim("bestellung ö", Grant(7)), Outbox(store)
    engine = create_engine("postgresql+psycopg://", creator=bench.server.connect)
    with Session(engine) as session, handle.transaction(session):
        outbox.add(session, "bestellung ö", b"1")
    with engine.connect() as connection, handle.transaction(connection):
        outbox.add(connection, "bestellung ö", b"2")
    engine.dispose()

    assert bench.sql("SELECT body FROM {}.outbox ORDER BY id") == [(b"1",), (b"2",)]


def test_add_works_in_pipeline_mode(bench: Bench) -> None:
    store = bench.open()
    with store.claim("r", Grant(7)).transaction() as connection, connection.pipeline():
        Outbox(store).add(connection, "r", b"mail")
    assert bench.sql("SELECT body FROM {}.outbox") == [(b"mail",)]


def test_read_only_role_fails_before_sending(bench: Bench) -> None:
    reader = f"{bench.schema}_reader"
    bench.sql(f"CREATE ROLE {reader} LOGIN PASSWORD 'secret'")
    bench.sql(f"GRANT USAGE ON SCHEMA {{}} TO {reader}")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {{}}.marks, {{}}.data TO {reader}")
    bench.sql(f"GRANT SELECT ON {{}}.outbox TO {reader}")
    store = bench.open(f"{bench.server.dsn} user={reader} password=secret")

    with pytest.raises(StoreFailed, match="UPDATE on marks and outbox"):
        Outbox(store).relay([], lambda entry: None)
    with (
        pytest.raises(StoreFailed, match="INSERT and UPDATE on marks and outbox"),
        store.claim("order-8", Grant(7)).transaction() as connection,
    ):
        Outbox(store).add(connection, "order-8", b"mail")
