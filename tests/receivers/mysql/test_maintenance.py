"""The routines and triggers during retirement, data-only moves, crashes and online schema changes."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pymysql
import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import StaleToken, StoreFailed, Token
from zkfence_receivers._sql._protection import ProtectedTable
from zkfence_receivers.conformance._grant import stamp
from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench, add
from .tools.guard import client, fence, rejected, run

LOCK = "n/order-7"


@pytest.fixture
def store(bench):
    store = bench.open()
    store.migrate(routines=True)
    return store


def job(store, token, resource="r", lock=LOCK):
    return store.transaction(resource, stamp(token, lock=lock))


def raise_floor(store, floor):
    store._raise_floor("n/order-", Token(floor), all_upgraded=False)


def retire(store, floor):
    raise_floor(store, floor)
    return sum(store._retire("n/order-"))


@pytest.mark.parametrize("case", ["created later", "floor was visible", "recreated"])
def test_fence_rejects_snapshot_that_misses_commit_of_retired_mark(bench, store, case):
    if case != "created later":
        with job(store, 5):
            pass
        raise_floor(store, 7)
    with bench.connect() as caller:
        run(caller, "SELECT * FROM numbers")
        with job(store, 6) as connection:
            add(connection, 1)
        assert retire(store, 7) == 1
        if case == "recreated":
            with job(store, 7):
                pass
        with pytest.raises(pymysql.OperationalError, match="1020"):
            fence(caller, "r", 8, lock=LOCK)
        caller.rollback()
        fence(caller, "r", 8, lock=LOCK)
        assert run(caller, "SELECT * FROM numbers") == ((1,),)


@pytest.mark.slow
def test_new_resource_is_claimed_while_retirement_waits_for_unrelated_block(bench, store):
    raise_floor(store, 2)
    with ThreadPoolExecutor(1) as pool:
        with job(store, 7, "report", "n/report"):
            retirement = pool.submit(raise_floor, store, 3)
            eventually(bench.waiting, "the retirement waits")
            with job(bench.open(lock_timeout=8, idle_timeout=7), 7):
                assert not retirement.done()
        retirement.result()
    assert store._floors() == {"n/order-": 3}


def test_marks_are_deleted_while_unrelated_block_is_open(bench, store):
    with store.transaction({f"order-{number}": stamp(5, lock=LOCK) for number in range(50)}):
        pass
    raise_floor(store, 7)
    with job(store, 7, "report", "n/report"):
        assert sum(bench.open_with_short_lock_timeout()._retire("n/order-")) == 50


@pytest.mark.slow
def test_data_only_dump_loads_after_migrate_and_check(bench, store):
    store.claim("kept", stamp(5, lock=LOCK)).write(b"data below the floor")
    with job(store, 5):
        pass
    assert retire(store, 7) == 1
    store.check()
    dump = client(bench, "--no-create-info", "--skip-triggers", "--single-transaction", program="mysqldump")
    if dump.returncode and not bench.is_mariadb:
        pytest.skip("this mysqldump cannot read MySQL")
    with contextlib.closing(Bench(bench.server)) as copy:
        moved = copy.open()
        moved.migrate(routines=True)
        moved.check()
        copy.sql("INSERT INTO zkfence_resources (resource) VALUES ('zkfence-health')")  # as the check of 0.3.0 does
        copy.sql("DELETE FROM zkfence_resources WHERE resource = 'zkfence-health'")
        assert not [table for (table,) in copy.sql("SHOW TABLES") if copy.sql(f"SELECT * FROM {table}")]
        assert client(copy, script=dump.stdout).stderr == ""
        assert moved.mark("kept") == store.mark("kept")
        with pytest.raises(StaleToken), job(moved, 6):
            pass


def test_floor_applies_to_job_on_connection_that_has_loaded_part_of_a_dump(bench, store):
    raise_floor(store, 7)
    header = "SET @old_foreign_key_checks=1, @old_character_set_client='', @old_sql_mode='', foreign_key_checks = 0"
    loader = bench.open(lambda: bench.connect(init_command=header))
    with pytest.raises(StaleToken), job(loader, 6):
        pass


def test_floor_applies_to_older_client_without_foreign_key_checks(bench, store):
    """A block of 0.3.0 inserts a complete mark, whatever the session's settings."""
    with job(store, 6):
        pass
    [(mark,)] = bench.sql("SELECT mark FROM zkfence_resources")
    assert retire(store, 7) == 1
    with bench.connect(init_command="SET foreign_key_checks = 0") as older, pytest.raises(pymysql.Error, match="floor"):
        run(older, "INSERT INTO zkfence_resources (resource, mark) VALUES ('r', %s)", mark)


def test_check_fails_if_floors_have_lost_their_triggers(bench, store):
    raise_floor(store, 2**63 - 1)
    store.check()
    bench.sql("DROP TRIGGER zkfence_floor_update")
    with pytest.raises(StoreFailed, match="lost their triggers"):
        store.check()
    store.migrate(routines=True)
    store.check()
    assert bench.sql("SELECT * FROM zkfence_resources") == ()


def bypass_once(connection, number, *after_commit):
    run(connection, "CALL zkfence_bypass()")
    add(connection, number)
    connection.commit()
    run(connection, "SELECT * FROM numbers")
    for step in after_commit:
        step()
    with rejected():
        add(connection, -1)
    connection.commit()


def test_deleting_the_log_does_not_revive_a_bypass(bench, store):
    store.protect("numbers", resource="r")
    with bench.connect() as connection:
        bypass_once(connection, 1, lambda: bench.sql("DELETE FROM zkfence_bypasses"))
        with pytest.raises(pymysql.Error, match="TRUNCATE"):
            bench.sql("DELETE FROM zkfence_bypass_words")
        bench.sql("TRUNCATE zkfence_bypass_words")
        bypass_once(connection, 2)


@pytest.mark.slow
def test_bypass_ends_with_transaction_after_cleanup_and_crash():
    with LocalMariaDB() as server:
        bench = Bench(server)
        with bench.open() as store, bench.connection, bench.connect() as connection:
            store.migrate(routines=True)
            store.protect("numbers", resource="r")
            bypass_once(connection, 0)
            run(connection, "CALL zkfence_bypass()")
            connection.rollback()
            bench.sql("DELETE FROM zkfence_bypasses")
        server.kill()
        server.restart()
        with bench.connect() as connection:
            for number in range(1, 5):
                bypass_once(connection, number)


@pytest.mark.parametrize("repair", ["protect", "unprotect"])
def test_triggers_copied_by_online_schema_change_are_recognised(bench, store, repair):
    store.protect("numbers", resource="r")
    bench.sql("CREATE TABLE ghost LIKE numbers")
    for name, event, _, body, timing, *_ in bench.sql("SHOW TRIGGERS LIKE 'numbers'"):
        bench.sql(f"CREATE TRIGGER {name}_gho {timing} {event} ON ghost FOR EACH ROW {body}")
    bench.sql("RENAME TABLE numbers TO old, ghost TO numbers")
    assert store._protected_tables() == [ProtectedTable(table, "r", False) for table in ("numbers", "old")]
    with pytest.raises(ValueError, match="Drop or unprotect"):
        store.protect("numbers", resource="r")
    if repair == "protect":
        store.unprotect("old")
        with pytest.raises(pymysql.Error, match="renamed"):
            bench.sql(store.unprotect_sql("numbers").splitlines()[0])
        store.protect("numbers", resource="r", audit=True)
        assert store._protected_tables() == [ProtectedTable("numbers", "r", True)]
    else:
        store.unprotect("numbers")
        assert store._protected_tables() == [ProtectedTable("old", "r", False)]
    add(bench.connection, 1)


def test_audit_mode_keeps_generated_keys_and_row_counts(bench, store):
    def observe(table):
        with bench.connect() as connection, connection.cursor() as cursor:
            for statement in (
                "INSERT INTO {} (n) VALUES (1), (2)",
                "INSERT INTO {} VALUES (500, 3)",
                "INSERT INTO {} VALUES (500, 4) ON DUPLICATE KEY UPDATE n = 4",
                "UPDATE {} SET n = 4",
                "DELETE FROM {} WHERE id = 500",
            ):
                cursor.execute(statement.format(table))
                yield cursor.lastrowid, cursor.rowcount, run(connection, "SELECT LAST_INSERT_ID(), ROW_COUNT()")
            run(connection, f"UPDATE {table} SET n = LAST_INSERT_ID(42) LIMIT 1")
            yield run(connection, "SELECT LAST_INSERT_ID()")

    for table in ("plain", "audited"):
        bench.sql(f"CREATE TABLE {table} (id serial, n integer) AUTO_INCREMENT = 100")
    store.protect("audited", resource="r", audit=True)
    assert list(observe("audited")) == list(observe("plain"))


def test_date_key_is_iso_formatted(bench, store):
    bench.sql("CREATE TABLE totals (day date PRIMARY KEY)")
    store.protect("totals", resource="totals-{day}")
    with job(store, 7, "totals-2026-01-31") as connection:
        run(connection, "INSERT INTO totals VALUES (20260131)")
        with rejected():
            run(connection, "INSERT INTO totals VALUES ('2026-02-01')")
