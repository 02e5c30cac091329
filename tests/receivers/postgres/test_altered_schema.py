"""An administrator's change that would disable marks or floors is rejected, and never silent."""

from __future__ import annotations

import psycopg
import pytest

from zkfence_receivers import PostgresReceiver, ReceiverError, StoreFailed
from zkfence_receivers._health import check_health

from .test_moves import assert_rejects_stale_stamps, check, fill
from .tools.bench import Bench
from .tools.guard import fence, stamp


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
                check_health(renamed)
                assert_rejects_stale_stamps(renamed)
    finally:
        bench.sql(f"ALTER SCHEMA {moved} RENAME TO {{}}")
    store.migrate()
    assert_rejects_stale_stamps(store)


@pytest.mark.parametrize("table", ["marks", "data", "floors"])
def test_unlogged_table_is_rejected(bench: Bench, table: str) -> None:
    store = bench.open()
    fill(store)
    bench.sql(f"ALTER TABLE {{}}.{table} SET UNLOGGED")
    for operation in store.migrate, lambda: check_health(store), lambda: store._check_retirement(all_upgraded=False):
        with pytest.raises(ReceiverError, match=r"unlogged.* SET LOGGED"):
            operation()
    bench.sql(f"ALTER TABLE {{}}.{table} SET LOGGED")
    store.migrate()
    check_health(store)
    assert_rejects_stale_stamps(store)


@pytest.mark.parametrize(("table", "resource", "token"), [("marks", "kept", 8), ("floors", "retired", 3)])
def test_unlogged_table_that_a_crash_emptied_admits_nobody(bench: Bench, table: str, resource: str, token: int) -> None:
    store = bench.open()
    fill(store)
    bench.sql(f"ALTER TABLE {{}}.{table} SET UNLOGGED; TRUNCATE {{}}.{table}")
    with pytest.raises(ReceiverError, match="unlogged"), store.transaction(resource, stamp(token)):
        pass


@pytest.mark.parametrize(
    "change",
    [
        (
            "CREATE TABLE {}.copy (LIKE {}.marks INCLUDING ALL); INSERT INTO {}.copy SELECT * FROM {}.marks; "
            "ALTER TABLE {}.marks RENAME TO old; ALTER TABLE {}.copy RENAME TO marks"
        ),
        "DROP TRIGGER keep_written ON {}.marks",
    ],
    ids=["rebuilt", "dropped"],
)
def test_check_fails_until_migration_restores_triggers(bench: Bench, change: str) -> None:
    store = bench.open()
    fill(store)
    bench.sql(change)
    with pytest.raises(StoreFailed, match="triggers that enforce floors"):
        check_health(store)
    store.migrate()
    check_health(store)
    assert_rejects_stale_stamps(store)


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
            check_health(store)
    finally:
        bench.sql(f"DROP OWNED BY {owner} CASCADE; DROP ROLE {owner}")
