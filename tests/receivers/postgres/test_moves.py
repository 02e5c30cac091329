"""Marks and floors survive a move to another database, and their loss is never silent."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from tests.cli.tools.receiver_command import run
from tests.tools.postgres_url import postgres_url
from tests.tools.waiting import eventually
from zkfence_receivers import PostgresReceiver, StaleToken, StoreFailed, Token
from zkfence_receivers.testing import LocalPostgres

from .tools.bench import LOCK, Bench
from .tools.guard import fence, run_tool, stamp


def check(bench: Bench) -> dict:
    result = run("check", postgres_url(bench.server.dsn, schema=bench.schema), "--json")
    found = json.loads(result.stdout)
    assert result.status == (1 if found["problems"] else 0)
    return found


def fill(store: PostgresReceiver) -> None:
    """Leave one resource with a mark, and one whose mark a floor has replaced."""
    store.claim("retired", stamp(4))
    store.claim("kept", stamp(9))
    store._raise_floor(LOCK, Token(5), all_upgraded=False)
    assert sum(store._retire(LOCK)) == 1


def assert_rejects_stale_stamps(store: PostgresReceiver) -> None:
    for resource, token in ("retired", 3), ("kept", 8):
        with pytest.raises(StaleToken), store.transaction(resource, stamp(token)):
            pass


def add_rows_of_earlier_release(bench: Bench) -> None:
    bench.sql("INSERT INTO {}.floors VALUES ('', 0) ON CONFLICT DO NOTHING")
    bench.open()._trial_claim("zkfence-health")


@pytest.mark.parametrize("old_target", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_data_only_dump_loads_after_migrate_and_check(bench: Bench, old_target: bool) -> None:
    store = bench.open()
    add_rows_of_earlier_release(bench)
    fill(store)
    store.check()
    dump = run_tool("pg_dump", "--data-only", "--disable-triggers", "--schema", bench.schema, bench.server.dsn).stdout
    bench.sql("DROP SCHEMA {} CASCADE; CREATE SCHEMA {}; CREATE TABLE {}.rows (n integer)")
    if old_target:
        store.migrate()
        add_rows_of_earlier_release(bench)
    store.migrate()
    store.check()
    loaded = run_tool("psql", "--no-psqlrc", bench.server.dsn, script=dump)
    assert (loaded.returncode, loaded.stderr) == (0, "")
    assert_rejects_stale_stamps(store)


@pytest.mark.slow
def test_subscription_copies_marks_and_floors() -> None:
    with LocalPostgres(config={"wal_level": "logical"}) as server, server.connect(autocommit=True) as source:
        source.execute("CREATE DATABASE target")
        dsn = psycopg.conninfo.make_conninfo(server.dsn, dbname="target")
        with PostgresReceiver(server.dsn) as old, PostgresReceiver(dsn) as new, psycopg.connect(dsn) as target:
            target.autocommit = True
            for store in old, new:
                store.migrate()
                store.check()
            fill(old)
            source.execute("CREATE PUBLICATION move FOR ALL TABLES")
            source.execute("SELECT pg_create_logical_replication_slot('move', 'pgoutput')")
            subscribe = "CREATE SUBSCRIPTION move CONNECTION {} PUBLICATION move WITH (create_slot = false)"
            target.execute(psycopg.sql.SQL(subscribe).format(server.dsn))
            copying = "SELECT FROM pg_subscription_rel WHERE srsubstate NOT IN ('r', 's')"
            eventually(lambda: not target.execute(copying).rowcount, "every table is copied")
            for store in old, new:  # this must not conflict with the stream
                store.migrate()
            old.check()
            old._raise_floor(LOCK, Token(6), all_upgraded=False)
            eventually(lambda: new._floors() == {LOCK: 6}, "the new floor arrives")
            target.execute("ALTER SUBSCRIPTION move DISABLE; ALTER SUBSCRIPTION move SET (slot_name = NONE)")
            target.execute("DROP SUBSCRIPTION move")
            assert_rejects_stale_stamps(new)


def test_new_marks_in_snapshots_do_not_wait_for_each_other_or_leave_a_floor(bench: Bench) -> None:
    with contextlib.ExitStack() as stack:
        for resource in "ab":
            connection = stack.enter_context(bench.server.connect())
            connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET lock_timeout = '1s'")
            fence(bench, resource, stamp(7), connection)
    assert bench.sql("SELECT * FROM {}.floors") == []


def test_migration_that_races_with_first_floor_still_stops_old_snapshot(bench: Bench) -> None:
    store = bench.open()
    add_rows_of_earlier_release(bench)
    with bench.server.connect() as stale, bench.server.connect() as raising, ThreadPoolExecutor(1) as executor:
        stale.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        raising.execute(bench.qualify("UPDATE {}.floors SET token = 0"))
        raising.execute(bench.qualify("INSERT INTO {}.floors VALUES (%s, 5)"), [LOCK])
        migration = executor.submit(store.migrate)
        bench.wait_for_blocked_session()
        raising.commit()
        migration.result()
        store.migrate()
        with pytest.raises(psycopg.errors.SerializationFailure):
            fence(bench, "r", stamp(3), stale)


@pytest.mark.parametrize("table", ["marks", "data", "floors"])
def test_migration_does_not_replace_dropped_table(bench: Bench, table: str) -> None:
    store = bench.open()
    bench.sql(f"DROP TABLE {{}}.{table}")
    with pytest.raises(StoreFailed, match=f"{table} was dropped") as raised:
        store.migrate()
    with pytest.raises(StoreFailed):
        store.claim("r", stamp(3))
    bench.sql("DROP FUNCTION" + str(raised.value).split("DROP FUNCTION")[1].splitlines()[0])
    store.migrate()
    store.claim("r", stamp(3)).write(b"accepted")


@pytest.mark.slow
def test_check_reports_what_a_restore_has_damaged(bench: Bench) -> None:
    assert check(bench)["warnings"] == []
    assert bench.sql("SELECT * FROM {}.marks") == []
    bench.sql("GRANT EXECUTE ON FUNCTION {}.bypass, {}.fence TO PUBLIC")
    found = check(bench)
    assert (len(found["warnings"]), found["problems"]) == (2, [])
    for warning in found["warnings"]:
        bench.sql(warning.partition("then run ")[2])
    bench.sql("ALTER TABLE {}.marks DISABLE TRIGGER ALL")
    found = check(bench)
    assert (found["warnings"], "check_floor" in found["problems"][0]) == ([], True)


@pytest.mark.slow
def test_health_check_waits_for_synchronous_standby() -> None:
    with LocalPostgres() as server, PostgresReceiver(server.dsn) as store, server.connect(autocommit=True) as admin:

        def require_standby(name: str) -> None:
            admin.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
            admin.execute("SELECT pg_reload_conf()")

        def is_blocked() -> bool:
            if checks[-1].done():  # the setting takes effect asynchronously
                checks.append(executor.submit(store.check))
            return bool(admin.execute("SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'").rowcount)

        store.migrate()
        with ThreadPoolExecutor(1) as executor:
            require_standby("absent")
            checks = [executor.submit(store.check)]
            try:
                eventually(is_blocked, "the check waits, as a claim would")
            finally:
                require_standby("")
