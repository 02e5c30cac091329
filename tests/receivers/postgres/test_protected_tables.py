"""A protected table rejects every change whose transaction has not passed the fence for the row's resource."""

import asyncio
import contextlib

import asyncpg
import django.db
import psycopg
import psycopg2
import pytest
import sqlalchemy
from django.db.migrations import RunSQL

from zkfence_receivers import PostgresReceiver, StoreBusy, StoreFailed, aio
from zkfence_receivers._postgres._schema import Tables
from zkfence_receivers._sql._protection import ProtectedTable
from zkfence_receivers.testing import LocalPostgres

from ..orm.tools import orms as _configures_django  # noqa: F401
from .tools.bench import LOCK, Bench, Grant
from .tools.guard import fence, fenced, rejected, run_tool, stamp

UPDATE = "UPDATE {}.orders SET n = n + 1 WHERE id = 1"


@pytest.fixture
def store(bench: Bench) -> PostgresReceiver:
    """Return a receiver that protects ``orders`` (rows 1 and 2) and resolves tables through the search path."""
    bench.sql("SET search_path = {}; CREATE TABLE orders (id serial PRIMARY KEY, n integer DEFAULT 0)")
    bench.sql("INSERT INTO orders (n) VALUES (0), (0)")
    store = bench.open(f"{bench.server.dsn} options='-c search_path={bench.schema}'")
    store.protect("orders", resource="order-{id}")
    return store


def orders(bench: Bench) -> dict[int, int]:
    return dict(bench.sql("SELECT id, n FROM {}.orders"))


def assert_requires(bench: Bench, statement: str, *resources: str) -> None:
    """Assert that the statement succeeds with all the resources fenced and fails if any one is missing."""
    for missing in resources:
        with rejected(), fenced(bench, "another", *(each for each in resources if each != missing)):
            bench.sql(statement)
    with fenced(bench, *resources):
        bench.sql(statement)


# Each client function runs the statements in one transaction and returns the SQLSTATE if it fails.


def with_psql(server: LocalPostgres, statements: list[str]) -> str | None:
    options = ["--no-psqlrc", "--single-transaction", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=sqlstate", "-f", "-"]
    done = run_tool("psql", *options, server.dsn, script=";".join(statements))
    return done.stderr.split()[-1] if done.returncode else None


def with_psycopg2(server: LocalPostgres, statements: list[str]) -> str | None:
    try:
        with contextlib.closing(psycopg2.connect(server.dsn)) as connection, connection, connection.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
    except psycopg2.Error as error:
        return error.pgcode
    return None


def with_asyncpg(server: LocalPostgres, statements: list[str]) -> str | None:
    async def run() -> str | None:
        connection = await asyncpg.connect(url_of(server, "postgresql"))
        try:
            async with connection.transaction():
                for statement in statements:
                    await connection.fetch(statement)
        except asyncpg.PostgresError as error:
            return error.sqlstate
        finally:
            await connection.close()

    return asyncio.run(run())


def with_django(server: LocalPostgres, statements: list[str]) -> str | None:
    with contextlib.closing(django_connection(server)) as connection:
        connection.set_autocommit(False)
        try:
            for statement in statements:
                connection.cursor().execute(statement)
        except django.db.DatabaseError as error:
            return error.__cause__.sqlstate
        return connection.commit()


def django_connection(server: LocalPostgres):
    login = {"HOST": server.host, "PORT": server.port, "USER": "postgres", "PASSWORD": server.password}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", **login}
    return django.db.ConnectionHandler({"default": database})["default"]


def url_of(server: LocalPostgres, scheme: str) -> str:
    return f"{scheme}://postgres:{server.password}@{server.host}:{server.port}/postgres"


@pytest.mark.parametrize("client", [with_psql, with_psycopg2, with_asyncpg, with_django])
def test_protection_applies_to_every_client_library(bench: Bench, store: PostgresReceiver, client) -> None:
    def write(*tokens: int) -> str | None:
        calls = [f"SELECT {bench.schema}.fence('order-1', '{stamp(token).to_json()}')" for token in tokens]
        return client(bench.server, [*calls, bench.qualify(UPDATE)])

    assert [write(8), write(), write(7)] == [None, "ZK001", "ZK002"]
    assert orders(bench) == {1: 1, 2: 0}


def test_transaction_authorizes_only_its_connection_and_resources(bench: Bench, store: PostgresReceiver) -> None:
    with store.transaction("order-1", Grant(7)) as connection:
        with rejected(match=r"'order-1': unfenced write. Use store.transaction\(\)"):
            bench.sql(UPDATE)
        connection.execute(bench.qualify(UPDATE))
    with rejected(match="'order-2'"), store.transaction("order-1", Grant(8)) as connection:
        connection.execute("UPDATE orders SET n = 9")
    with store.transaction({"order-1": Grant(9), "order-2": stamp(9)}) as connection, connection.transaction():
        connection.execute("UPDATE orders SET n = n + 1")
    with store.claim("order-1", Grant(10)).transaction(isolation_level="SERIALIZABLE") as connection:
        connection.execute(bench.qualify(UPDATE))
    assert orders(bench) == {1: 3, 2: 1}


def test_fence_in_other_store_is_not_accepted(bench: Bench, store: PostgresReceiver) -> None:
    with contextlib.closing(Bench(bench.server)) as other, rejected(), fenced(other, "order-1"):
        fence(bench, "order-1", stamp(7))  # Committed concurrently by a later transaction.
        other.sql("SELECT pg_advisory_xact_lock_shared(%s)", Tables(bench.schema).advisory_key("order-1"))
        other.sql(bench.qualify(UPDATE))


def test_fence_is_scoped_to_transaction_or_savepoint(bench: Bench, store: PostgresReceiver) -> None:
    with fenced(bench, "order-1"):
        bench.sql("SELECT set_config('zkfence.resources', current_setting('zkfence.resources'), false)")
    fence(bench, "order-1", stamp(7))  # Runs in autocommit mode.
    with rejected():
        bench.sql(UPDATE)
    with rejected(), bench.connection.transaction():
        with bench.connection.transaction(force_rollback=True):
            fence(bench, "order-1", stamp(7))
            bench.sql(UPDATE)
        bench.sql(UPDATE)
    with bench.connection.transaction():
        with fenced(bench, "order-1"):
            bench.sql(UPDATE)
        bench.sql(UPDATE)
    assert orders(bench)[1] == 2


def test_writing_the_mark_is_not_a_fence(bench: Bench, store: PostgresReceiver) -> None:
    """The blocks of 0.2.0 and earlier do only that."""
    store.claim("order-1", Grant(6))
    with rejected(), bench.connection.transaction():
        bench.sql("SELECT pg_advisory_xact_lock_shared(%s)", Tables(bench.schema).advisory_key("order-1"))
        bench.sql("UPDATE marks SET token = 7, written = 7, lock = %s", LOCK)
        bench.sql(UPDATE)


def test_reset_all_ends_only_the_fence_of_its_own_block(bench: Bench, store: PostgresReceiver) -> None:
    with rejected(), store.transaction("order-1", Grant(7)) as connection:
        connection.execute("RESET ALL")
        connection.execute(bench.qualify(UPDATE))
    with store.transaction("order-1", Grant(8)) as connection:
        connection.execute(bench.qualify(UPDATE))
    assert orders(bench)[1] == 1


def test_every_statement_type_requires_fence_for_affected_rows(bench: Bench, store: PostgresReceiver) -> None:
    assert_requires(bench, "INSERT INTO orders VALUES (5)", "order-5")
    assert_requires(
        bench, "UPDATE orders SET n = 1 WHERE id = 5; UPDATE orders SET id = 6 WHERE id = 5", "order-5", "order-6"
    )
    assert_requires(
        bench, "INSERT INTO orders VALUES (6), (7) ON CONFLICT (id) DO UPDATE SET n = 1", "order-6", "order-7"
    )
    assert_requires(bench, "DELETE FROM orders WHERE id = 7", "order-7")
    bench.sql("CREATE VIEW recent AS SELECT * FROM orders WHERE id > 5")
    assert_requires(bench, "UPDATE recent SET n = 2", "order-6")
    if bench.connection.info.server_version >= 150000:
        merge = "MERGE INTO orders USING (VALUES (6), (8)) AS new (key) ON id = key WHEN MATCHED THEN DELETE "
        assert_requires(bench, merge + "WHEN NOT MATCHED THEN INSERT VALUES (key)", "order-6", "order-8")
    # No rows change.
    bench.sql("INSERT INTO orders VALUES (1) ON CONFLICT DO NOTHING; DELETE FROM orders WHERE id = 99")
    for check, resource in (rejected(), "order-1"), (contextlib.nullcontext(), "order-9"):
        with check, fenced(bench, resource), bench.connection.cursor().copy("COPY orders FROM STDIN") as copy:
            copy.write_row((9, 0))


def test_key_set_by_default_value_trigger_or_generated_column_is_checked(bench: Bench, store: PostgresReceiver) -> None:
    with rejected(match="'order-3'"):
        bench.sql("INSERT INTO orders DEFAULT VALUES")
    with fenced(bench, "order-4"):
        bench.sql("INSERT INTO orders DEFAULT VALUES")
    bench.sql("CREATE FUNCTION shift() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.id := 50; RETURN NEW; END'")
    bench.sql("CREATE TRIGGER zzz BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION shift()")
    assert_requires(bench, UPDATE, "order-1", "order-50")
    kind = "VIRTUAL" if bench.connection.info.server_version >= 180000 else "STORED"
    bench.sql(f"ALTER TABLE rows ADD bucket integer GENERATED ALWAYS AS (n / 10) {kind}")
    store.protect("rows", resource="bucket-{bucket}")
    assert_requires(bench, "INSERT INTO rows VALUES (42)", "bucket-4")


def test_null_key_is_always_rejected(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("INSERT INTO rows VALUES (1), (NULL)")
    store.protect("rows", resource="r{n}")
    for statement in "INSERT INTO rows VALUES (NULL)", "UPDATE rows SET n = NULL WHERE n = 1", "DELETE FROM rows":
        with rejected(match="NULL key"), fenced(bench, "r", "r1", "rNone"):
            bench.sql(statement)


def test_truncate_requires_fence_on_table_wide_resource(bench: Bench, store: PostgresReceiver) -> None:
    with rejected(match="TRUNCATE"), fenced(bench, "order-1", "order-2"):
        bench.sql("TRUNCATE orders")
    store.protect("orders", resource="all orders")
    assert_requires(bench, "UPDATE orders SET n = 1", "all orders")
    assert_requires(bench, "TRUNCATE orders", "all orders")


def test_cascade_requires_fence_for_affected_rows(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("CREATE TABLE lines (order_id integer REFERENCES orders ON DELETE CASCADE, item text)")
    bench.sql("INSERT INTO lines VALUES (1, 'a'), (2, 'b')")
    store.protect("lines", resource="order-{order_id}")
    assert_requires(bench, "DELETE FROM orders WHERE id = 1", "order-1")
    store.protect("lines", resource="item-{item}")
    store.unprotect("orders")
    with rejected():
        bench.sql("TRUNCATE orders CASCADE")
    assert_requires(bench, "DELETE FROM orders", "item-b")


def test_existing_and_new_partitions_are_protected(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("CREATE TABLE parts (id integer, n integer) PARTITION BY LIST (id)")
    bench.sql("CREATE TABLE early PARTITION OF parts FOR VALUES IN (1)")
    store.protect("parts", resource="part-{id}")
    bench.sql("CREATE TABLE late (n integer, id integer); ALTER TABLE parts ATTACH PARTITION late DEFAULT")
    assert_requires(bench, "INSERT INTO early VALUES (1)", "part-1")
    assert_requires(bench, "INSERT INTO late (id) VALUES (2)", "part-2")
    assert_requires(bench, "UPDATE parts SET id = 3 WHERE id = 1", "part-1", "part-3")
    [parts] = store._protected_tables()[1:]
    assert (parts.problem, "zkfence_truncate on late is missing" in parts.warning) == (None, True)
    store.protect("parts", resource="part-{id}")
    for table in ("parts", "early", "late"):
        with rejected():
            bench.sql(f"TRUNCATE {table}")
    with pytest.raises(ValueError, match="parent"):
        store.unprotect("early")
    store.unprotect("parts")
    bench.sql("DELETE FROM late; TRUNCATE parts")


def test_child_tables_are_protected_with_parent(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("CREATE TABLE archived () INHERITS (orders); INSERT INTO archived VALUES (9)")
    assert "zkfence_update on archived is missing" in store._protected_tables()[0].problem
    store.protect("orders", resource="order-{id}")
    assert_requires(bench, "UPDATE orders SET n = 1 WHERE id = 9", "order-9")


def test_replication_bypasses_fence(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("SET session_replication_role = replica")  # Like a logical replication worker.
    bench.sql(UPDATE)


def test_restored_dump_is_complete_and_protected(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("CREATE TABLE parts (id integer) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parts DEFAULT")
    store.protect("parts", resource="größe-{id}")
    with fenced(bench, "order-1", "größe-1"):
        bench.sql(UPDATE + "; INSERT INTO parts VALUES (1)")
    protected = store._protected_tables()
    dump = run_tool("pg_dump", "--schema", bench.schema, bench.server.dsn).stdout
    bench.sql("DROP SCHEMA {} CASCADE")
    assert with_psql(bench.server, [dump]) is None
    assert (orders(bench), store._protected_tables()) == ({1: 1, 2: 0}, protected)
    assert_requires(bench, UPDATE, "order-1")
    assert_requires(bench, "DELETE FROM part", "größe-1")
    with rejected("ZK002"):
        fence(bench, "order-1", stamp(6))


def test_protection_survives_table_and_column_rename(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("ALTER TABLE orders RENAME id TO number; ALTER TABLE orders RENAME n TO id")
    bench.sql("ALTER TABLE orders RENAME TO sales")
    assert_requires(bench, "UPDATE sales SET id = 5 WHERE number = 1", "order-1")
    with rejected("2BP01"):
        bench.sql("ALTER TABLE sales DROP number")


def test_keys_are_compared_as_exact_text(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("CREATE TYPE kind AS ENUM ('new'); CREATE DOMAIN number AS bigint")
    bench.sql("""CREATE TABLE "Odd $$ 'Keys'" ("a""b" varchar COLLATE "POSIX", k kind, n number, u uuid)""")
    template = "{{'$zkfence$\\%s é}}/{a\"b}/{k}/{n}/{u}"
    store.protect('''"Odd $$ 'Keys'"''', resource=template)
    assert store._protected_tables()[0].resource == template
    insert = """INSERT INTO "Odd $$ 'Keys'" VALUES (%s, 'new', -1, %s)"""
    uuid = "f47ac10b-58cc-4372-a567-0e02b2c3d479"
    for key, other in ("größe", "gr%C3%B6%C3%9Fe"), ("100%", "100%25"), ("a\nb", "a"), ("", " "), ("A", "a"):
        right, wrong = (template.format_map({'a"b': each, "k": "new", "n": -1, "u": uuid}) for each in (key, other))
        with rejected(), store.transaction(wrong, stamp(7)) as connection:
            connection.execute(insert, [key, uuid.upper()])
        with store.transaction(right, stamp(7)) as connection:
            connection.execute(insert, [key, uuid.upper()])


def test_non_ascii_names_work_in_latin1_database(bench: Bench) -> None:
    bench.sql("CREATE DATABASE {} ENCODING 'LATIN1' TEMPLATE template0")
    dsn = f"{bench.server.dsn} dbname={bench.schema}"
    store = bench.open(dsn)
    store.migrate()
    with psycopg.connect(dsn) as connection:
        connection.execute("CREATE TABLE maße (größe text)")
    store.protect("maße", resource="maß-{größe}")
    assert store._protected_tables() == [ProtectedTable('"maße"', "maß-{größe}", False)]
    with store.transaction("maß-é", stamp(7)) as connection:
        connection.execute("INSERT INTO maße VALUES ('é')")


def test_bypass_lasts_for_one_transaction(bench: Bench, store: PostgresReceiver) -> None:
    with bench.connection.transaction():
        bench.sql("SELECT bypass()")
        bench.sql("TRUNCATE orders; INSERT INTO orders VALUES (1, 5)")
        bench.sql("SELECT set_config('zkfence.bypass', current_setting('zkfence.bypass'), false)")
    for setup in "SELECT", "SET zkfence.bypass = on", "SELECT bypass()":
        bench.sql(setup)
        with rejected():
            bench.sql(UPDATE)
    assert orders(bench) == {1: 5}


def test_audit_mode_records_each_unfenced_statement_once(bench: Bench, store: PostgresReceiver) -> None:
    store.protect("orders", resource="order-{id}", audit=True)
    assert store._protected_tables() == [ProtectedTable("orders", "order-{id}", True)]
    bench.sql("SET application_name = backfill")
    with fenced(bench, "order-1"):
        bench.sql(UPDATE)
        bench.sql("INSERT INTO orders VALUES (5), (6)")
        bench.sql("TRUNCATE orders")
    assert orders(bench) == {}
    origin = (bench.qualify("{}.orders"), "postgres", "backfill")
    assert bench.sql("SELECT table_name, role, application, resource, query FROM unfenced_writes ORDER BY id") == [
        (*origin, "order-5", "INSERT INTO orders VALUES (5), (6)"),
        (*origin, None, "TRUNCATE orders"),
    ]


def test_disabled_and_missing_triggers_are_reported_and_restored(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("ALTER TABLE orders DISABLE TRIGGER zkfence_update, ENABLE REPLICA TRIGGER zkfence_delete")
    bench.sql("DROP TRIGGER zkfence_insert ON orders")
    assert store._protected_tables()[0].problem == (
        "trigger zkfence_delete on orders is disabled, zkfence_insert on orders is missing, "
        "zkfence_update on orders is disabled. Protect the table again"
    )
    store.protect("orders", resource="order-{id}")
    assert store._protected_tables() == [ProtectedTable("orders", "order-{id}", False)]
    store.unprotect("orders")
    store.unprotect("orders")
    assert store._protected_tables() == []
    bench.sql(UPDATE)


def test_invalid_input_keeps_existing_protection(bench: Bench, store: PostgresReceiver) -> None:
    bench.sql("ALTER TABLE orders ADD at timestamptz, ADD share float, ADD raw bytea, ADD tags text[]")
    bench.sql("CREATE VIEW recent AS SELECT * FROM orders")
    for table in ("missing", "recent", "orders; SELECT", "a.b.c.d", "a.b.c", '"', "", "marks", None):
        with pytest.raises(ValueError, match="table"):
            store.protect(table, resource="r")
    for column in ("missing", "ID", "xmin", "at", "share", "raw", "tags"):
        with pytest.raises(ValueError, match=f'no column "?{column}'):
            store.protect("orders", resource=f"order-{{{column}}}")
    for template in ("", "order-{}", "order-{id", "order-{id:05}", "order-{id!r}", "\0", None):
        with pytest.raises(ValueError, match="resource"):
            store.protect("orders", resource=template)
    with pytest.raises(ValueError, match="not a table"):
        store.unprotect("missing")
    with PostgresReceiver(bench.server.dsn, schema="unmigrated") as other, pytest.raises(StoreFailed, match="migrate"):
        other.protect(bench.qualify("{}.orders"), resource="r")
    assert_requires(bench, UPDATE, "order-1")


def test_protect_times_out_on_locked_table(bench: Bench) -> None:
    with bench.connection.transaction():
        assert bench.rows == []
        with pytest.raises(StoreBusy):
            bench.open(lock_timeout=0.05, idle_timeout=0.01).protect(bench.qualify("{}.rows"), resource="r")


def test_exported_sql_runs_in_alembic_and_django_migrations(bench: Bench, store: PostgresReceiver) -> None:
    table, migration = bench.qualify("{}.orders"), PostgresReceiver.migration(schema=bench.schema)
    protect = PostgresReceiver.protect_sql(table, resource="%s:{id}:lines", schema=bench.schema)
    engine = sqlalchemy.create_engine(url_of(bench.server, "postgresql+psycopg2"), poolclass=sqlalchemy.NullPool)
    with engine.begin() as connection:
        for statement in migration, protect:
            connection.execute(sqlalchemy.text(statement))  # Equivalent to Alembic's op.execute().
    assert_requires(bench, UPDATE, "%s:1:lines")
    operation = RunSQL([migration, protect], PostgresReceiver.unprotect_sql(table, schema=bench.schema))
    with contextlib.closing(django_connection(bench.server)) as connection:
        editor = connection.schema_editor()
        operation.database_backwards("shop", editor, None, None)
        bench.sql(UPDATE)
        operation.database_forwards("shop", editor, None, None)
    assert_requires(bench, UPDATE, "%s:1:lines")


def test_async_receiver_protects_and_writes_table(bench: Bench) -> None:
    async def run() -> None:
        async with aio.PostgresReceiver(bench.server.dsn, schema=bench.schema) as store:
            await store.protect(bench.qualify("{}.rows"), resource="r")
            with rejected():
                bench.add(bench.connection, 1)
            async with store.transaction("r", stamp(7)) as connection:
                await connection.execute(bench.qualify("INSERT INTO {}.rows VALUES (2)"))
            await store.unprotect(bench.qualify("{}.rows"))

    asyncio.run(run())
    bench.add(bench.connection, 3)
    assert bench.rows == [2, 3]
