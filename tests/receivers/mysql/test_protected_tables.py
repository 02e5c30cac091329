"""Protected tables: the server rejects changes that have not passed the fence."""

import contextlib

import django.db
import pymysql
import pytest
from django.db import migrations

from tests.tools.galera import needs_galera
from tests.tools.waiting import eventually
from zkfence_receivers import Mode, MySQLReceiver, StoreFailed, TransactionEnded
from zkfence_receivers._sql._protection import ProtectedTable
from zkfence_receivers.conformance import Grant
from zkfence_receivers.conformance._grant import stamp
from zkfence_receivers.testing import LocalMariaDB

from ..orm.tools.databases import MariaDB
from ..orm.tools.orms import Django
from . import test_galera
from .tools.bench import Bench
from .tools.guard import account, client, fence, rejected, run

UPDATE = "UPDATE orders SET n = n + 1 WHERE id = 1"
UNCHANGED = {1: 0, 2: 0}


def prepare(bench):
    bench.sql("CREATE TABLE orders (id integer AUTO_INCREMENT PRIMARY KEY, n integer, code integer UNIQUE)")
    bench.sql("INSERT INTO orders VALUES (1, 0, 1), (2, 0, 2)")
    store = bench.open()
    store.migrate(routines=True)
    store.protect("orders", resource="order-{id}")
    return store


@pytest.fixture
def store(bench):
    return prepare(bench)


@pytest.fixture
def caller(bench, store):
    with bench.connect() as connection:
        yield connection


def orders(bench):
    return dict(bench.sql("SELECT id, n FROM orders"))


def statements(script):
    return script.split(";\n")[:-1]


def test_every_statement_type_requires_fence_for_its_rows(bench, store, tmp_path):
    (tmp_path / "rows").write_text("1\t5\t1\n")
    bench.sql("CREATE VIEW recent AS SELECT * FROM orders")
    bench.sql("INSERT INTO numbers VALUES (1)")
    writes = [
        UPDATE,
        "UPDATE orders SET n = n WHERE id = 1",
        "UPDATE IGNORE orders SET n = 5 WHERE id = 1",
        "UPDATE recent SET n = 5 WHERE id = 1",
        "UPDATE orders JOIN numbers ON id = numbers.n SET orders.n = 5",
        "UPDATE orders SET n = 5 ORDER BY id DESC",
        "UPDATE orders SET id = 3 WHERE id = 1",
        "DELETE FROM orders",
        "DELETE IGNORE FROM orders WHERE id = 1",
        "DELETE orders FROM orders JOIN numbers ON id = numbers.n",
        "INSERT INTO orders VALUES (3, 5, 3), (4, 5, 4)",
        "INSERT IGNORE INTO orders VALUES (4, 5, 4)",
        "INSERT INTO orders SELECT 4, 5, 4",
        "INSERT INTO orders VALUES (3, 5, 1) ON DUPLICATE KEY UPDATE n = 5",
        "REPLACE INTO orders VALUES (1, 5, 1)",
        "REPLACE INTO orders VALUES (3, 5, 1)",  # Deletes order 1.
        "UPDATE orders SET id = 4 WHERE id = 2",
        f"LOAD DATA LOCAL INFILE '{tmp_path}/rows' REPLACE INTO TABLE orders",
    ]
    with bench.setting("local_infile", 1), bench.connect(local_infile=True) as connection:
        for write in writes:
            for fenced in ((), (2, 3)):
                for number in fenced:
                    fence(connection, f"order-{number}", 7)
                with rejected():
                    run(connection, write)
                connection.commit()  # The rejected statement left nothing to commit.
                assert orders(bench) == UNCHANGED, write
            for number in (1, 2, 3, 4):
                fence(connection, f"order-{number}", 7)
            run(connection, write)
            connection.rollback()
            run(connection, "CALL zkfence_end()")


def test_only_fenced_connection_can_write_protected_table(bench, store):
    with store.claim("order-1", Grant(7)).transaction() as connection:
        with rejected():
            bench.sql(UPDATE)
        run(connection, "SAVEPOINT mine")
        run(connection, UPDATE)
        run(connection, "ROLLBACK TO mine")
        run(connection, UPDATE)
    with store.transaction({"order-1": Grant(8), "order-2": stamp(8, None)}) as connection:
        run(connection, "UPDATE orders SET n = n + 1")
    with rejected() as caught, store.transaction("order-2", Grant(9)) as connection:
        run(connection, UPDATE)
    assert "'order-1'" in caught.value.args[1]
    assert orders(bench) == {1: 2, 2: 1}


def test_unfenced_write_from_mysql_cli_is_rejected(bench, store):
    assert "31001 (ZK001)" in client(bench, script=UPDATE).stderr
    fenced = f"BEGIN; CALL zkfence_fence('order-1', '{{}}'); {UPDATE}; COMMIT;"
    assert client(bench, script=fenced.format(stamp(8).to_json())).stderr == ""
    forced = client(bench, "--force", script=fenced.format(stamp(7).to_json()).replace(";", ";\n"))
    assert "(ZK002)" in forced.stderr
    assert orders(bench) == {1: 1, 2: 0}


@pytest.mark.slow
def test_django_migration_rejects_writes_outside_blocks(zkfence_mariadb):
    with contextlib.closing(MariaDB(zkfence_mariadb)) as database, contextlib.closing(Django(database)) as orm:
        store, connection = database.store, django.db.connections[orm.alias]
        store.migrate(routines=True)
        operation = migrations.RunSQL(store.protect_sql("things", resource="%s:{id};"), store.unprotect_sql("things"))
        with connection.schema_editor() as editor:
            operation.database_forwards("app", editor, None, None)
        for fails in (False, True):
            with contextlib.suppress(KeyError), store.transaction("%s:1;", stamp(7, None), session=connection):
                orm.objects.update(value=1)
                if fails:
                    raise KeyError
            with pytest.raises(django.db.OperationalError, match="31001"):
                orm.objects.update(value=2)
        assert database.things == {1: 1}
        with connection.schema_editor() as editor:
            operation.database_backwards("app", editor, None, None)
        assert orm.objects.update(value=3) == 1


def test_caller_cannot_write_after_ignoring_rejection(bench, caller):
    fence(caller, "order-1", 7, op=2)
    run(caller, UPDATE)
    caller.commit()
    for reason, arguments in {
        "duplicate": {"token": 7, "op": 2},
        "stale-token": {"token": 6},
        "read-only": {"token": 8, "mode": Mode.READ},
    }.items():
        with rejected(reason):
            fence(caller, "order-1", **arguments)
        with rejected():
            run(caller, UPDATE)
        caller.commit()
    assert orders(bench) == {1: 1, 2: 0}


@pytest.mark.parametrize("ending", ["ROLLBACK", "end", "newer claim"])
def test_fence_from_previous_transaction_can_be_invalidated(bench, store, caller, ending):
    fence(caller, "order-1", 7)
    run(caller, "ROLLBACK" if ending == "ROLLBACK" else "COMMIT")
    run(caller, "SELECT * FROM orders")  # This snapshot still contains the old mark.
    if ending == "end":
        run(caller, "CALL zkfence_end()")
    elif ending == "newer claim":
        store.claim("order-1", Grant(8, mode=Mode.READ))
    with pytest.raises(pymysql.OperationalError, match=r"31001|1020"):
        run(caller, UPDATE)


def test_write_using_fence_from_previous_transaction_locks_mark_row(bench, caller):
    run(caller, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    fence(caller, "order-1", 7)
    caller.commit()
    run(caller, UPDATE)
    with pytest.raises(pymysql.OperationalError, match=r"1205|3572"):
        bench.sql("SELECT * FROM zkfence_resources FOR UPDATE NOWAIT")


def test_block_cannot_write_after_manual_rollback(bench, store):
    with pytest.raises(TransactionEnded), store.claim("order-1", Grant(7)).transaction() as connection:  # noqa: PT012
        run(connection, "ROLLBACK AND CHAIN")
        with rejected():
            run(connection, UPDATE)


def test_insert_with_auto_increment_or_null_key_is_rejected(bench, store, caller):
    fence(caller, "order-0", 7)
    with rejected():
        run(caller, "INSERT INTO orders (n) VALUES (5)")
    caller.rollback()
    for resource, name, allowed in (("order-{code}", "order-", False), ("orders", "orders", True)):
        store.protect("orders", resource=resource)
        with contextlib.nullcontext() if allowed else rejected(), store.transaction(name, Grant(7)) as connection:
            run(connection, "INSERT INTO orders (n) VALUES (5)")
    assert sorted(orders(bench).values()) == [0, 0, 5]


def test_keys_ignore_collation_and_session_settings(bench, store):
    table, template = "a b`é%s;{0}", "é'\\{{{k ey}}}/{amount}/{id}"
    quoted = "`a b``é%s;{0}`"
    bench.sql(
        f"CREATE TABLE {quoted} (`k ey` char(9) CHARACTER SET latin1, amount decimal(4, 2), raw binary(1), n integer, "
        "id varchar(2) AS (HEX(raw)))"
    )
    bench.sql(f"INSERT INTO {quoted} (`k ey`, amount, raw) VALUES ('Äb', 1.5, X'ff')")
    store.protect(table, resource=template)
    assert ProtectedTable(table, template, False) in store._protected_tables()
    with bench.connect(charset="latin1", sql_mode="ANSI,PAD_CHAR_TO_FULL_LENGTH") as connection:
        for key in ("äb", "Ab", "Äb "):
            fence(connection, f"é'\\{{{key}}}/1.50/FF", 7)
        with rejected():
            run(connection, f"UPDATE {quoted} SET n = 1")
        run(connection, "CALL zkfence_end()")
        fence(connection, "é'\\{Äb}/1.50/FF", 7)
        run(connection, f"UPDATE {quoted} SET n = 1")
        with rejected():
            run(connection, f"UPDATE {quoted} SET `k ey` = 'äb'")
        run(connection, f"DELETE FROM {quoted}")


def test_long_resource_name_does_not_truncate_error_hint(bench, store):
    store.protect("orders", resource="😀" * 60 + "{id}")
    with rejected():
        bench.sql(UPDATE)


def test_audit_mode_records_each_unfenced_statement_without_waiting(bench, store, caller):
    store.protect("orders", resource="order-{id}", audit=True)
    # With snapshot isolation, MariaDB's default from 11.6.2, the caller could not update the row that changes below.
    run(caller, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
    fence(caller, "order-1", 7)
    bench.sql("UPDATE orders SET n = 5")
    with bench.connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders (n) VALUES (6)")
        assert cursor.lastrowid == 3
    run(caller, UPDATE)
    caller.commit()
    assert orders(bench) == {1: 6, 2: 5, 3: 6}
    origin = "root@127.0.0.1", bench.connection.thread_id()
    assert bench.sql(
        "SELECT table_name, operation, resource, account, connection_id FROM zkfence_unfenced_writes ORDER BY id"
    ) == (("orders", "UPDATE", "order-1", *origin), ("orders", "INSERT", "order-3", *origin))


def test_bypass_ends_with_transaction(bench, caller):
    with rejected("autocommit"):
        bench.sql("CALL zkfence_bypass()")
    for ending in ("COMMIT", "ROLLBACK", "BEGIN", "COMMIT AND CHAIN", "DROP TABLE numbers", "ROLLBACK TO mine"):
        run(caller, "SAVEPOINT mine")
        run(caller, "CALL zkfence_bypass()")
        with rejected():
            bench.sql("INSERT INTO orders VALUES (9, 9, 9)")
        run(caller, "UPDATE orders SET n = n + 1")
        run(caller, ending)
        with rejected():
            run(caller, UPDATE)
        caller.commit()
    assert orders(bench) == {1: 4, 2: 4}
    assert bench.sql("SELECT COUNT(*) FROM zkfence_bypasses") == ((4,),)


def test_worker_needs_no_extra_privileges_and_cannot_bypass(bench, store):
    grants = "SELECT, INSERT, UPDATE ON zkfence_resources", "SELECT, UPDATE ON orders"
    with account(bench, *grants) as login, MySQLReceiver(lambda: bench.connect(**login)) as worker:
        with worker.transaction("order-1", Grant(7)) as connection:
            run(connection, UPDATE)
            with pytest.raises(pymysql.OperationalError, match="denied"):
                run(connection, "CALL zkfence_bypass()")
        for call in (lambda: worker.migrate(routines=True), lambda: worker.unprotect("orders")):
            with pytest.raises(StoreFailed, match=r"administrator|denied"):
                call()
    assert orders(bench) == {1: 1, 2: 0}


def test_table_stays_protected_during_interrupted_replacement(bench, store):
    script = statements(store.protect_sql("orders", resource="orders"))
    for statement in script[:4] + script:
        bench.sql(statement)
        for write in (UPDATE, "DELETE FROM orders", "INSERT INTO orders (n) VALUES (1)"):
            with rejected():
                bench.sql(write)
        if statement != script[-1] and not statement.startswith("CALL"):
            assert "protect() again" in store._protected_tables()[0].problem
    assert store._protected_tables() == [ProtectedTable("orders", "orders", False)]
    for _ in range(2):
        assert client(bench, script=store.unprotect_sql("orders")).stderr == ""
    assert store._protected_tables() == []
    bench.sql(UPDATE)
    assert client(bench, script=store.protect_sql("orders", resource="o;'{id}", audit=True)).stderr == ""
    assert store._protected_tables() == [ProtectedTable("orders", "o;'{id}", True)]


def test_invalid_table_or_template_changes_nothing(bench, store):
    bench.sql("CREATE TABLE odd (at timestamp, ratio double, raw binary(16), id integer)")
    bench.sql("CREATE TABLE old (id integer) ENGINE = MyISAM")
    bench.sql("CREATE VIEW recent AS SELECT * FROM orders")
    for table, resource, problem in [
        ("missing", "r", "not in this database"),
        (f"{bench.database}.orders", "r", "not in this database"),
        *([("ODD", "r", "not in this database")] if bench.sql("SELECT @@lower_case_table_names") == ((0,),) else []),
        ("old", "r", "InnoDB"),
        ("recent", "r", "InnoDB"),
        ("orders", "{id}-{missing}", "no column missing"),
        ("orders", "order-{", "template"),
        *(("odd", f"{{id}}{{{column}}}", f"instead of {column}") for column in ("at", "ratio", "raw")),
        ("zkfence_resources", "r", "belongs to the receiver"),
        *((name, "r", "1 to 64") for name in ("", "a\n", "a" * 65, None)),
    ]:
        with pytest.raises(ValueError, match=problem):
            store.protect(table, resource=resource)
    with pytest.raises(ValueError, match="not in this database"):
        store.unprotect("ordres")
    assert "no column" in client(bench, script=store.protect_sql("orders", resource="{missing}")).stderr
    assert store._protected_tables() == [ProtectedTable("orders", "order-{id}", False)]


def test_protect_without_routines_suggests_migrate(bench):
    with pytest.raises(StoreFailed, match=r"migrate\(routines=True\)"):
        bench.open().protect("numbers", resource="r")
    bench.sql("INSERT INTO numbers VALUES (1)")


def test_renamed_table_stays_protected_and_manageable(bench, store):
    bench.sql("RENAME TABLE orders TO archive")
    bench.sql("CREATE TABLE orders LIKE archive")
    for call in (lambda: store.protect("orders", resource="r"), lambda: store.unprotect("orders")):
        with pytest.raises(ValueError, match="renamed"):
            call()
    assert "renamed" in client(bench, script=store.unprotect_sql("archive")).stderr
    store.protect("archive", resource="r")
    assert store._protected_tables() == [ProtectedTable("archive", "r", False)]
    store.unprotect("archive")
    bench.sql("DELETE FROM archive")


def test_broken_protection_is_reported(bench, store):
    for damage, problem in [
        ("ALTER TABLE orders ENGINE = MyISAM", "InnoDB"),
        ("ALTER TABLE orders RENAME COLUMN id TO number, ENGINE = InnoDB", "no column id"),
        ("DROP PROCEDURE zkfence_guard", "routines are missing"),
    ]:
        bench.sql(damage)
        assert problem in store._protected_tables()[0].problem


def test_protection_covers_partitions_but_not_truncate_or_cascades(bench, store):
    bench.sql("CREATE TABLE parts (id integer) PARTITION BY HASH (id) PARTITIONS 2")
    store.protect("parts", resource="order-{id}")
    with rejected():
        bench.sql("INSERT INTO parts PARTITION (p1) VALUES (1)")
    bench.sql("CREATE TABLE items (id integer, FOREIGN KEY (id) REFERENCES numbers (n) ON DELETE CASCADE)")
    bench.sql("INSERT INTO numbers VALUES (1)")
    bench.sql("INSERT INTO items VALUES (1)")
    with pytest.warns(UserWarning, match="cascades from 'numbers'"):
        store.protect("items", resource="order-{id}")
    bench.sql("DELETE FROM numbers")
    bench.sql("TRUNCATE orders")
    assert (bench.sql("SELECT * FROM items"), orders(bench)) == ((), {})
    store.protect("numbers", resource="order-{n}")
    store.protect("items", resource="order-{id}")


def test_stored_function_cannot_suppress_rejection(bench, store):
    bench.sql(
        "CREATE FUNCTION careless() RETURNS integer BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION BEGIN END; "
        f"{UPDATE}; DELETE FROM orders; RETURN 0; END"
    )
    bench.sql("SELECT careless()")
    assert orders(bench) == UNCHANGED


@pytest.mark.slow
def test_dump_restores_rows_marks_and_protection(bench, store):
    with store.transaction("order-1", Grant(8)) as connection:
        run(connection, UPDATE)
    dump = client(bench, "--routines", "--single-transaction", program="mysqldump")
    if dump.returncode and not bench.is_mariadb:
        pytest.skip("this mysqldump cannot read MySQL")
    with contextlib.closing(Bench(bench.server)) as copy, copy.connect() as connection:
        assert client(copy, script=dump.stdout).stderr == ""
        assert copy.open()._protected_tables() == store._protected_tables()
        with rejected():
            copy.sql(UPDATE)
        with rejected("stale-token"):
            fence(connection, "order-1", 7)
        fence(connection, "order-1", 9)
        run(connection, UPDATE)
        connection.commit()
        assert orders(copy) == {1: 2, 2: 0}


def start_replication(replica, primary):
    with primary.connect() as connection:
        mariadb = "MariaDB" in connection.get_server_info()
        [(file, position, *_)] = run(connection, "SHOW MASTER STATUS" if mariadb else "SHOW BINARY LOG STATUS")
    options = {"HOST": primary.host, "PORT": primary.port, "USER": "root", "PASSWORD": primary.password}
    options |= {"LOG_FILE": file, "LOG_POS": position}
    settings = ", ".join(f"SOURCE_{name} = {value!r}" for name, value in options.items())
    if mariadb:
        run(replica, f"CHANGE MASTER TO {settings.replace('SOURCE_', 'MASTER_')}")
    else:
        run(replica, f"CHANGE REPLICATION SOURCE TO {settings}, GET_SOURCE_PUBLIC_KEY = 1")
    run(replica, "START REPLICA")


@pytest.mark.long
def test_binary_logging_and_replication():
    with contextlib.ExitStack() as stack:
        primary = stack.enter_context(LocalMariaDB(config={"server_id": 1, "log_bin": "binlog"}))
        replica = stack.enter_context(LocalMariaDB(config={"server_id": 2}))
        reader = stack.enter_context(replica.connect(autocommit=True))
        start_replication(reader, primary)
        bench = stack.enter_context(contextlib.closing(Bench(primary)))
        store = prepare(bench)
        with account(bench, f"ALL ON {bench.database}.*") as login, bench.open(lambda: bench.connect(**login)) as owner:
            owner.migrate()
            with pytest.raises(StoreFailed, match="log_bin_trust_function_creators"):
                owner.protect("orders", resource="other")
        for token, form in enumerate(("ROW", "MIXED", "STATEMENT"), 7):
            with bench.setting("binlog_format", form), bench.connect() as connection:
                with bench.open().transaction("order-1", Grant(token)) as block:
                    run(block, UPDATE)
                for call in (f"zkfence_fence('order-1', '{stamp(token, None).to_json()}')", "zkfence_bypass()"):
                    for statement in (f"CALL {call}", UPDATE, "COMMIT", "CALL zkfence_end()"):
                        run(connection, statement)

        def replicated():
            with reader.cursor(pymysql.cursors.DictCursor) as cursor:
                cursor.execute("SHOW REPLICA STATUS")
                assert not cursor.fetchone()["Last_SQL_Error"]
            with contextlib.suppress(pymysql.Error):
                return run(reader, f"SELECT n FROM {bench.database}.orders WHERE id = 1") == ((9,),)

        eventually(replicated, "the replica has applied every change")
        reader.select_db(bench.database)
        assert run(reader, "SELECT mark FROM zkfence_resources") == ((store.mark("order-1").to_json().encode(),),)
        with rejected():
            run(reader, UPDATE)


nodes = test_galera.nodes


@pytest.mark.long
@needs_galera
def test_fence_on_other_galera_node_aborts_stale_caller(nodes):
    first, second = nodes
    with contextlib.closing(Bench(first)) as bench, bench.connect() as old, second.connect() as new:
        prepare(bench)
        run(new, "SET wsrep_sync_wait = 15")
        run(new, f"SELECT * FROM {bench.database}.orders")  # Blocks until this node has caught up.
        run(new, f"USE {bench.database}")
        with rejected():
            run(new, UPDATE)
        fence(old, "order-1", 7)
        run(old, "UPDATE orders SET n = 70 WHERE id = 1")
        fence(new, "order-1", 8)
        new.commit()
        with pytest.raises(pymysql.OperationalError, match="1213"):
            old.commit()
        run(new, "CALL zkfence_bypass()")
        run(new, "UPDATE orders SET n = 5 WHERE id = 2")
        new.commit()
        with rejected():
            run(new, "DELETE FROM orders WHERE id = 2")
        bench.sql("SET wsrep_sync_wait = 1")
        assert orders(bench) == {1: 0, 2: 5}
