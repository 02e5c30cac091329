"""The migration upgrades the schemas of earlier releases while workers and outbox relays use them."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import Session

from tests.compat.tools.baselines import environment_for, sources_of
from tests.tools.waiting import eventually
from zkfence_receivers import Outbox, PostgresReceiver, StaleToken, Token

from .tools.bench import LOCK, Bench
from .tools.guard import run_tool, stamp


def install(bench: Bench, release: str, directory: Path) -> None:
    program = f"import zkfence_receivers as r; print(r.PostgresReceiver.migration(schema={bench.schema!r}))"
    environment = environment_for(sources_of(release, directory))
    bench.sql("DROP SCHEMA {} CASCADE")
    bench.sql(subprocess.check_output([sys.executable, "-c", program], env=environment, cwd=directory, text=True))


def with_psql(bench: Bench) -> None:
    script = PostgresReceiver.migration(schema=bench.schema)
    done = run_tool("psql", "--no-psqlrc", "-v", "ON_ERROR_STOP=1", bench.server.dsn, script=script)
    assert done.returncode == 0, done.stderr


def in_transaction(bench: Bench) -> None:
    with bench.server.connect() as connection:
        connection.execute("SET lock_timeout = '42s'")
        connection.execute(PostgresReceiver.migration(schema=bench.schema))
        assert connection.execute("SHOW lock_timeout").fetchone() == ("42s",)


@pytest.mark.parametrize("release", [None, pytest.param("0.3.0", marks=pytest.mark.slow)])
def test_migration_does_not_wait_for_open_blocks(bench: Bench, release: str | None, tmp_path: Path) -> None:
    if release:
        install(bench, release, tmp_path)
    store = bench.open()
    with store.transaction("r", stamp(7)) as connection:
        Outbox(store).add(connection, "r", b"mail")
        bench.sql("SET lock_timeout = '1s'")
        bench.sql(PostgresReceiver.migration(schema=bench.schema))


@pytest.mark.slow
@pytest.mark.parametrize("migrate", [with_psql, in_transaction])
def test_workers_continue_while_migration_waits_for_long_block(bench: Bench, migrate, tmp_path: Path) -> None:
    install(bench, "0.2.0", tmp_path)
    store = bench.open(lock_timeout=70, idle_timeout=60)
    outbox = Outbox(store)
    waiting = "SELECT 1 FROM pg_locks WHERE relation = '{}.marks'::regclass AND NOT granted"
    with ThreadPoolExecutor(1) as executor:
        with store.transaction("long", stamp(7)) as connection:
            migration = executor.submit(migrate, bench)
            eventually(lambda: bench.sql(waiting) != [], "the migration waits for the block")
            outbox.add(connection, "long", b"first")
            with store.transaction("short", stamp(7)) as other:
                outbox.add(other, "short", b"second")
            bench.sql("UPDATE {}.outbox SET sent = now()")  # as a relay does
        migration.result()
    assert bench.sql("SELECT count(*) FROM {}.outbox") == [(2,)]
    store._raise_floor(LOCK, Token(5), all_upgraded=False)
    with pytest.raises(StaleToken):
        store.claim("new", stamp(3))


@pytest.mark.slow
def test_session_with_snapshot_from_before_migration_creates_mark(bench: Bench, tmp_path: Path) -> None:
    install(bench, "0.2.0", tmp_path)
    store = bench.open()
    engine = create_engine(
        "postgresql+psycopg://", creator=bench.server.connect, isolation_level="REPEATABLE READ", poolclass=NullPool
    )
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        store.migrate()
        with store.transaction("new", stamp(7), session):
            pass
    assert store.mark("new").token == 7
