"""An administrator's change that would disable marks or floors is rejected, and never silent."""

import re

import psycopg
import pytest

from zkfence_receivers import PostgresReceiver, ReceiverError, StaleToken, StoreFailed, UnsafeStore

from .test_moves import add_rows_of_earlier_release, assert_rejects_stale_stamps, check, fill
from .tools.bench import Bench
from .tools.guard import fence, rejected, run_tool, stamp


def test_fence_rejects_session_that_skips_triggers(bench: Bench) -> None:
    fill(bench.open())
    with bench.server.connect() as connection:
        connection.execute("SET session_replication_role = replica")
        with pytest.raises(psycopg.Error, match="RESET session_replication_role"):
            fence(bench, "retired", stamp(3), connection)


@pytest.mark.parametrize("keep_name", [False, True])
def test_migration_does_not_replace_renamed_schema(bench: Bench, keep_name: bool) -> None:
    store, moved = bench.open(), f"moved_{id(bench)}"
    fill(store)
    bench.sql(f"ALTER SCHEMA {{}} RENAME TO {moved}")
    try:
        with pytest.raises(StoreFailed, match=f"renamed to {moved}. Rename it back"):
            store.migrate()
        with pytest.raises(StoreFailed):
            store.claim("kept", stamp(8))
        if keep_name:
            with PostgresReceiver(bench.server.dsn, schema=moved) as renamed:
                renamed.migrate()
                renamed.check()
                assert_rejects_stale_stamps(renamed)
    finally:
        bench.sql(f"ALTER SCHEMA {moved} RENAME TO {{}}")
    store.migrate()
    assert_rejects_stale_stamps(store)


@pytest.mark.slow
def test_renamed_schema_can_stay_beside_a_restored_one(bench: Bench) -> None:
    store, table = bench.open(), f"public.{bench.schema}"
    fill(store)
    bench.sql(f"CREATE TABLE {table} (n integer)")
    store.protect(table, resource="kept")
    dump = run_tool("pg_dump", "--schema", bench.schema, bench.server.dsn).stdout
    bench.sql("ALTER SCHEMA {} RENAME TO {}_old")
    assert run_tool("psql", "--no-psqlrc", bench.server.dsn, script=dump).stderr == ""
    store.migrate()
    store._check_retirement(all_upgraded=False)
    assert_rejects_stale_stamps(store)
    found = check(bench)
    assert (found["problems"], "protect your tables again" in str(found["warnings"])) == ([], True)

    store.protect(table, resource="kept")
    bench.sql("DROP SCHEMA {}_old CASCADE")
    with rejected("ZK001"):
        bench.sql(f"INSERT INTO {table} VALUES (1)")
    bench.sql(f"DROP TABLE {table}")


@pytest.mark.slow
def test_check_fails_if_an_empty_store_has_replaced_the_renamed_schema(bench: Bench) -> None:
    fill(bench.open())
    bench.sql("ALTER SCHEMA {} RENAME TO {}_old; CREATE SCHEMA {}")
    with pytest.raises(StoreFailed, match="Rename it back"):
        bench.open().migrate()
    bench.sql("CREATE TABLE {}.marks (LIKE {}_old.marks INCLUDING ALL)")
    bench.open().migrate()
    add_rows_of_earlier_release(bench)
    assert f"rename {bench.schema}_old back" in check(bench)["problems"][0]


@pytest.mark.parametrize("table", ["marks", "data", "floors"])
@pytest.mark.parametrize(
    ("change", "problem"), [("SET UNLOGGED", "is unlogged"), ("DROP CONSTRAINT {}_pkey", "has no primary key")]
)
def test_unsafe_table_is_rejected_with_its_repair(bench: Bench, table: str, change: str, problem: str) -> None:
    store = bench.open()
    fill(store)
    bench.sql(f"ALTER TABLE {{}}.{table} {change.format(table)}")
    for operation in store.migrate, store.check, lambda: store._check_retirement(all_upgraded=False):
        with pytest.raises(ReceiverError, match=f"{table} {problem}") as raised:
            operation()
    bench.connection.execute(re.search("ALTER TABLE .*", str(raised.value))[0])
    store.migrate()
    store.check()
    assert_rejects_stale_stamps(store)


@pytest.mark.parametrize(("table", "resource", "token"), [("marks", "kept", 8), ("floors", "retired", 3)])
def test_unlogged_table_that_a_crash_emptied_admits_nobody(bench: Bench, table: str, resource: str, token: int) -> None:
    store = bench.open()
    fill(store)
    bench.sql(f"ALTER TABLE {{}}.{table} SET UNLOGGED; TRUNCATE {{}}.{table}")
    with pytest.raises(ReceiverError, match="unlogged"), store.transaction(resource, stamp(token)):
        pass


def assert_creates_no_mark(bench: Bench, store: PostgresReceiver, resource: str, token: int) -> None:
    message = "triggers that enforce floors"
    with pytest.raises(UnsafeStore, match=message), store.transaction(resource, stamp(token)):
        pass
    with pytest.raises(UnsafeStore, match=message):
        store.claim(resource, stamp(token))
    with rejected("ZK012", match=message):
        fence(bench, resource, stamp(token))
    with pytest.raises(UnsafeStore, match=message):
        store.check()
    assert store.mark(resource) is None


@pytest.mark.parametrize(
    "change",
    [
        (
            "CREATE TABLE {}.copy (LIKE {}.marks INCLUDING ALL); INSERT INTO {}.copy SELECT * FROM {}.marks; "
            "ALTER TABLE {}.marks RENAME TO old; ALTER TABLE {}.copy RENAME TO marks"
        ),
        "DROP TRIGGER check_floor ON {}.marks",
        "DROP FUNCTION {}.check_floor CASCADE",
        "ALTER TABLE {}.marks DISABLE TRIGGER ALL",
        "ALTER TABLE {}.marks ENABLE REPLICA TRIGGER check_floor",
    ],
    ids=["rebuilt", "dropped", "dropped-function", "disabled", "replica-only"],
)
def test_no_mark_is_created_until_triggers_are_restored(bench: Bench, change: str) -> None:
    store = bench.open()
    fill(store)
    for token in range(9, 19):  # enough for the server to cache its plans
        fence(bench, f"routine-{token}", stamp(token))
        with store.transaction(f"block-{token}", stamp(token)):
            pass
    bench.sql(change)
    assert_creates_no_mark(bench, store, "retired", 3)
    with store.transaction("kept", stamp(10)):
        pass
    store.migrate()
    bench.sql("ALTER TABLE {}.marks ENABLE TRIGGER ALL")
    store.check()
    assert_rejects_stale_stamps(store)


@pytest.mark.parametrize("change", ["DROP TRIGGER check_floor ON {}.marks", "ALTER TABLE {}.marks DISABLE TRIGGER ALL"])
@pytest.mark.parametrize("level", ["REPEATABLE READ", "SERIALIZABLE"])
def test_old_snapshot_does_not_hide_loss_of_triggers(bench: Bench, change: str, level: str) -> None:
    fill(bench.open())
    with bench.server.connect() as connection:
        connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}; SELECT 1")
        bench.sql(change)
        with rejected("ZK012", match="triggers that enforce floors"):
            fence(bench, "retired", stamp(3), connection)


def test_change_of_triggers_that_was_rolled_back_has_no_effect(bench: Bench) -> None:
    store = bench.open()
    with bench.connection.transaction(force_rollback=True):
        bench.sql("ALTER TABLE {}.marks DISABLE TRIGGER ALL")
    fill(store)
    fence(bench, "new", stamp(7))
    store.check()
    assert_rejects_stale_stamps(store)


def test_no_mark_is_created_without_trigger_that_protects_readers(bench: Bench) -> None:
    bench.sql("DROP TRIGGER keep_written ON {}.marks")
    assert_creates_no_mark(bench, bench.open(), "new", 7)


@pytest.mark.parametrize("dropped", ["{}.marks", "{}.marks, {}.floors"])
def test_marks_table_that_was_recreated_empty_admits_nobody(bench: Bench, dropped: str) -> None:
    store = bench.open()
    store.claim("kept", stamp(9))
    bench.sql("CREATE TABLE {}.copy (LIKE {}.marks INCLUDING ALL)")
    bench.sql(f"DROP TABLE {dropped}; ALTER TABLE {{}}.copy RENAME TO marks")
    assert_creates_no_mark(bench, store, "kept", 8)
    with pytest.raises(StoreFailed, match="marks was dropped"):
        store.migrate()
    assert_creates_no_mark(bench, store, "kept", 8)


def test_operator_can_accept_loss_of_marks(bench: Bench) -> None:
    store = bench.open()
    fill(store)
    bench.sql("CREATE TABLE {}.copy (LIKE {}.marks INCLUDING ALL); DROP TABLE {}.marks")
    bench.sql("ALTER TABLE {}.copy RENAME TO marks")
    with pytest.raises(StoreFailed, match="DROP FUNCTION") as raised:
        store.migrate()
    bench.connection.execute(re.search("DROP FUNCTION .* CASCADE", str(raised.value))[0])
    store.migrate()
    store.check()
    with pytest.raises(StaleToken):
        store.claim("retired", stamp(3))


def test_no_mark_is_created_without_primary_key(bench: Bench) -> None:
    """Two holders could each create a mark of their own, and neither would wait for the other."""
    store = bench.open()
    bench.sql("ALTER TABLE {}.marks DROP CONSTRAINT marks_pkey")
    with rejected("42P10"):
        fence(bench, "new", stamp(7))
    with pytest.raises(StoreFailed), store.transaction("new", stamp(7)):
        pass
    assert store.mark("new") is None


@pytest.mark.parametrize("schema", ["a$$b", "a$migration$b"])
def test_schema_name_that_would_end_a_function_body_is_rejected(schema: str) -> None:
    with pytest.raises(ValueError, match="Choose another"):
        PostgresReceiver.migration(schema=schema)


@pytest.mark.slow
def test_check_command_reports_unlogged_table(bench: Bench) -> None:
    bench.sql("ALTER TABLE {}.data SET UNLOGGED")
    assert "data SET LOGGED" in check(bench)["problems"][0]


def test_row_level_security_cannot_hide_floors(bench: Bench) -> None:
    store, owner = bench.open(), f"owner_{id(bench)}"
    fill(store)
    bench.sql(
        f"CREATE ROLE {owner}; GRANT USAGE ON SCHEMA {{}} TO {owner}; ALTER FUNCTION {{}}.check_floor OWNER TO {owner};"
        "ALTER TABLE {}.floors ENABLE ROW LEVEL SECURITY"
    )
    try:
        with pytest.raises(ReceiverError, match="row-level security"), store.transaction("retired", stamp(3)):
            pass
        with pytest.raises(ReceiverError, match="row-level security"):
            store.check()
    finally:
        bench.sql(f"DROP OWNED BY {owner} CASCADE; DROP ROLE {owner}")
