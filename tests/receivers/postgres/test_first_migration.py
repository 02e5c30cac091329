"""`migrate()` creates the schema whatever the connection's settings are, even while another worker does the same."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import PostgresReceiver, aio
from zkfence_receivers.testing import LocalPgBouncer

from .tools.guard import stamp


@pytest.fixture(autouse=True)
def no_schema(bench):
    bench.sql("DROP SCHEMA {} CASCADE")


def migrate_blocking(database, schema):
    with PostgresReceiver(database, schema=schema) as store:
        store.migrate()


def migrate_with_asyncio(database, schema):
    async def migrate():
        async with aio.PostgresReceiver(database, schema=schema) as store:
            await store.migrate()

    asyncio.run(migrate())


@pytest.mark.parametrize("migrate", [migrate_blocking, migrate_with_asyncio])
@pytest.mark.parametrize("level", [r"repeatable\ read", "serializable"])
def test_migration_that_waited_for_another_one_succeeds(bench, migrate, level, monkeypatch):
    monkeypatch.setenv("PGOPTIONS", f"-c default_transaction_isolation={level}")
    with ThreadPoolExecutor(1) as executor, bench.server.connect() as first:
        first.execute(PostgresReceiver.migration(schema=bench.schema))
        second = executor.submit(migrate, bench.server.dsn, bench.schema)
        eventually(lambda: bench.sql("SELECT 1 FROM pg_locks WHERE NOT granted") != [], "the second migration waits")
    second.result()
    assert bench.open().claim("r", stamp(7)).read() is None


@pytest.mark.parametrize("autocommit", [False, True])
def test_migration_keeps_the_settings_of_the_users_connection(bench, autocommit):
    options, notices = "-c default_transaction_isolation=serializable", []
    with bench.server.connect(autocommit=autocommit, prepare_threshold=0, options=options) as connection:
        connection.add_notice_handler(lambda notice: notices.append(notice.severity_nonlocalized))
        migrate_blocking(connection, bench.schema)
        assert bench.sql("SELECT count(*) FROM {}.marks") == [(0,)]
        assert connection.autocommit == autocommit
        assert connection.execute("SHOW transaction_isolation").fetchone() == ("serializable",)
    assert "WARNING" not in notices


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["session", "transaction", "statement"])
def test_migration_works_through_pgbouncer(bench, mode):
    with LocalPgBouncer(bench.server, config={"pool_mode": mode}) as pooler:
        migrate_blocking(pooler.dsn, bench.schema)
    assert bench.sql("SELECT count(*) FROM {}.marks") == [(0,)]
