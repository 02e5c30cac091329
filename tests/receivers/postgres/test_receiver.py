"""PostgresReceiver: schema, server requirements and connection poolers."""

import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from psycopg.adapt import Loader
from psycopg.conninfo import make_conninfo
from psycopg_pool import ConnectionPool

from zkfence_receivers import (
    MarkCorrupt,
    PostgresReceiver,
    RetryableError,
    StaleToken,
    StoreFailed,
    TransactionEnded,
    UnsafeStore,
)
from zkfence_receivers._postgres._send import check_committed
from zkfence_receivers._postgres._settings import PostgresSettings
from zkfence_receivers._postgres._steps import Result, Send
from zkfence_receivers.testing import LocalPgBouncer, LocalPostgres
from zkfence_receivers.testing._wait import wait_until
from zkfence_receivers.words import Stamp, Token

from .tools.bench import Bench, Grant


def test_oversized_value_is_rejected_before_sending(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zkfence_receivers._postgres._protocol.MAX_VALUE", 1000)
    handle = bench.open().claim("large", Grant(7))
    handle.write(b"x" * 1000)
    with pytest.raises(StoreFailed, match="1,001"):
        handle.write(b"y" * 1001)
    assert handle.read() == b"x" * 1000


def test_connections_set_tcp_timeout_and_keepalive(bench: Bench) -> None:
    """With the OS defaults, TCP retransmits for about 15 minutes."""
    for conninfo, seconds in ((bench.server.dsn, 20), (make_conninfo(bench.server.dsn, tcp_user_timeout=7000), 7)):
        with PostgresReceiver(conninfo, schema=bench.schema) as store:
            with store.claim(f"r-{seconds}", Grant(7)).transaction() as conn:
                options = conn.info.get_parameters()
            assert options["tcp_user_timeout"] == str(1000 * seconds)
            assert 10 <= int(options["keepalives_idle"]) < 60


# Tables


def test_invalid_database_type_is_rejected() -> None:
    for wrong in (None, 7, b"dbname=x", object()):
        database: Any = wrong
        with pytest.raises(TypeError, match="a conninfo string"):
            PostgresReceiver(database)


@pytest.mark.parametrize(
    "conninfo",
    [
        "postgresql//user:s3cret@db/shop",
        "host=db password=s3 cret",
        "postgresql://u:s3@cret@db",
        "postgres://u:s3/cret@db",
    ],
)
def test_invalid_conninfo_is_rejected_without_leaking_password(conninfo: str) -> None:
    with pytest.raises(ValueError, match="invalid PostgreSQL connection string") as caught:
        PostgresReceiver(conninfo)
    assert "cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(("lock_timeout", "idle_timeout"), [(5.0, 5.0), (1.0, 2.0), (1.0, 0.0), (float("nan"), 1.0)])
def test_lock_timeout_must_exceed_positive_idle_timeout(lock_timeout: float, idle_timeout: float) -> None:
    with pytest.raises(ValueError, match="_timeout"):
        PostgresReceiver("", lock_timeout=lock_timeout, idle_timeout=idle_timeout)


def test_missing_tables_error_suggests_migrate(bench: Bench) -> None:
    store = PostgresReceiver(bench.server.dsn, schema='nobody\'s "%s" schéma')
    with store:
        for attempt in (lambda: store.claim("r", Grant(7)), lambda: store.mark("r")):
            with pytest.raises(StoreFailed, match=r"receiver\.migrate\(\)"):
                attempt()


def test_concurrent_and_repeated_migrations_work_with_unusual_schema_name(bench: Bench) -> None:
    schema = f"{bench.schema} \"odd\" %s % 'name' é" + " and long" * 5  # PostgreSQL truncates to 63 bytes.
    with ConnectionPool(bench.server.dsn, min_size=4) as pool:
        store = PostgresReceiver(pool, schema=schema)
        failures: list[Exception] = []

        def migrate() -> None:
            try:
                store.migrate()
            except Exception as error:
                failures.append(error)

        threads = [threading.Thread(target=migrate) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert failures == []
        handle = store.claim("r", Grant(7))
        for data in (b"one", b"two"):
            handle.write(data)
        store.migrate()
        assert handle.read() == b"two"


def test_schema_owner_can_migrate(bench: Bench) -> None:
    """The role lacks the privilege to create schemas in the database."""
    role = f"owner_{bench.schema}"
    bench.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    bench.sql(f"CREATE SCHEMA {role} AUTHORIZATION {role}")
    with PostgresReceiver(f"{bench.server.dsn} user={role} password=secret", schema=role) as store:
        for _ in range(2):
            store.migrate()
        store.claim("r", Grant(7)).write(b"data")


def test_distinct_names_are_stored_as_distinct_resources(bench: Bench) -> None:
    store = bench.open()
    names = ["a", "A", "a\0", "a\0b", "é", "e\u0301", "%", "%25", "%00", "'", '"', "\\", "\\x00", "🔒" * 63, " ", "\n"]
    for number, name in enumerate(names, 1):
        stamp = Stamp(Token(number), f"ns/{name}", f"h{name}", op=1)
        store.claim(name, stamp).write(name.encode())
    for number, name in enumerate(names, 1):
        mark = store.mark(name)
        assert mark is not None
        assert (mark.token, mark.lock, mark.holder) == (number, f"ns/{name}", f"h{name}")
        assert bench.open().claim(name, Stamp(Token(99), f"ns/{name}", "h", op=1)).read() == name.encode()
    assert len(bench.sql("SELECT resource FROM {}.marks")) == len(names)


def test_mark_does_not_read_data_table(bench: Bench) -> None:
    store = bench.open()
    store.claim("r", Grant(7)).write(b"data")
    bench.sql("DROP TABLE {}.data")
    mark = store.mark("r")
    assert mark is not None
    assert mark.written == 7
    assert store.mark("other") is None


@pytest.mark.parametrize(
    "damage", ["v = 2", "lock = '%'", "holder = 'é'", "lock = '%7a'", "op = 9007199254740992"], ids=str
)
def test_invalid_mark_row_raises_mark_corrupt(bench: Bench, damage: str) -> None:
    store = bench.open()
    handle = store.claim("r", Grant(7))
    handle.write(b"data")
    bench.sql(f"UPDATE {{}}.marks SET {damage}")
    for attempt in (lambda: handle.write(b"more"), handle.read, handle.delete, lambda: store.claim("r", Grant(8))):
        with pytest.raises(MarkCorrupt):
            attempt()
    assert bench.sql("SELECT data FROM {}.data") == [(b"data",)]


class FloatLoader(Loader):
    """A lossy user-defined loader, which must never be applied to tokens."""

    def load(self, data: Any) -> float:
        return float(bytes(data))


def test_custom_loaders_do_not_affect_tokens(bench: Bench) -> None:
    with bench.server.connect() as conn:
        for kind in ("int8", "text", "bytea"):
            conn.adapters.register_loader(kind, FloatLoader)
        store = bench.open(conn)
        for token in (2**53, 2**53 + 1, 2**63 - 2, 2**63 - 1):
            store.claim("r", Grant(token)).write(b"data")
            mark = store.mark("r")
            assert mark is not None
            assert (mark.token, mark.written) == (token, token)
            with pytest.raises(StaleToken):
                store.claim("r", Grant(token - 1))


# Server requirements


@pytest.fixture(scope="module")
def dedicated_server() -> Iterator[LocalPostgres]:
    """Yield a dedicated server that tests may reconfigure."""
    with LocalPostgres() as server:
        yield server


def reconfigure(server: LocalPostgres, **settings: str) -> None:
    with server.connect(autocommit=True) as conn:
        conn.execute("ALTER SYSTEM RESET ALL")
        for name, value in settings.items():
            conn.execute(f"ALTER SYSTEM SET {name} = {value}")
    server.restart()


def disable_setting(server: LocalPostgres, setting: str) -> None:
    """Turn off a setting without a restart. Existing sessions apply it before their next command."""

    def current_value() -> object:
        with server.connect() as conn:
            return conn.execute(f"SHOW {setting}").fetchone()

    with server.connect(autocommit=True) as conn:
        conn.execute(f"ALTER SYSTEM SET {setting} = off")
        conn.execute("SELECT pg_reload_conf()")
    assert wait_until(lambda: current_value() == ("off",), timeout=60.0)


@pytest.mark.parametrize(("setting", "safe_with"), [("fsync", "Neon"), ("full_page_writes", "ZFS")])
def test_non_durable_server_is_rejected(dedicated_server: LocalPostgres, setting: str, safe_with: str) -> None:
    reconfigure(dedicated_server)
    with PostgresReceiver(dedicated_server.dsn) as store:
        store.migrate()
        assert store.check() == "verified"
        grant = Grant(7)
        handle = store.claim(f"r {setting}", grant)
        handle.write(b"one")
        disable_setting(dedicated_server, setting)
        requests = [lambda: handle.write(b"two"), handle.delete, lambda: store.claim("new", Grant(8)), store.check]
        for attempt in requests:
            with pytest.raises(UnsafeStore, match=f"{setting} is 'off'.*{safe_with}.*durability=.*durability=asserted"):
                attempt()
        with pytest.raises(UnsafeStore), handle.transaction():
            pytest.fail("the block must not run")
        assert handle.read() == b"one"
    with PostgresReceiver(dedicated_server.dsn, durability="asserted") as store:
        assert store.check() == "asserted"
        store.claim(f"r {setting}", Grant(8)).write(b"three")


def test_standby_is_rejected(dedicated_server: LocalPostgres) -> None:
    reconfigure(dedicated_server)
    with PostgresReceiver(dedicated_server.dsn) as store:
        store.migrate()
        handle = store.claim("standby", Grant(7))
        handle.write(b"one")
        signal = dedicated_server.folder / "data" / "standby.signal"
        dedicated_server.stop()
        signal.touch()
        dedicated_server.restart()
        try:
            for attempt in (
                lambda: handle.write(b"two"),
                lambda: store.claim("new", Grant(8)),
                store.check,
                handle.read,
            ):
                with pytest.raises(UnsafeStore, match="standby"):
                    attempt()
        finally:
            dedicated_server.stop()
            signal.unlink()
            dedicated_server.restart()
        handle.write(b"two")
        assert handle.read() == b"two"


ASYNCHRONOUS = {"synchronous_commit": "off", "wal_writer_delay": "'10s'"}
OTHERS = {"default_transaction_isolation": "serializable"}


@pytest.mark.parametrize("settings", [ASYNCHRONOUS, ASYNCHRONOUS | OTHERS], ids=["asynchronous", "and others"])
def test_unsafe_transaction_defaults_are_overridden(dedicated_server: LocalPostgres, settings: dict[str, str]) -> None:
    reconfigure(dedicated_server, **settings)
    with dedicated_server.connect() as conn:
        conn.execute(PostgresReceiver.migration())

    def crash_and_restart() -> None:
        dedicated_server.kill()
        dedicated_server.restart()

    table = f"kept_{len(settings)}"
    with PostgresReceiver(dedicated_server.dsn) as store:
        handle = store.claim(table, Grant(70))
        crash_and_restart()
        assert store.mark(table) is not None
        handle.write(b"one")
        handle.write(b"two")  # Uses the single-round-trip path.
        crash_and_restart()
        assert handle.read() == b"two"
        with handle.transaction() as conn:
            assert conn.execute("SHOW synchronous_commit").fetchone() == ("on",)
            conn.execute("SET synchronous_commit = off")
            conn.execute(f"CREATE TABLE {table} (n integer)")
        crash_and_restart()
        with dedicated_server.connect() as conn:
            assert conn.execute(f"SELECT * FROM {table}").fetchall() == []
    reconfigure(dedicated_server)


def test_commit_raises_if_server_reports_rollback() -> None:
    with pytest.raises(psycopg.errors.InFailedSqlTransaction):
        check_committed(Send((), commit=True), [Result([], "ROLLBACK")])


def test_server_that_hides_a_setting_is_refused_unless_asserted() -> None:
    hidden = [None, b"on", b"150000", None]
    PostgresSettings.of(2.0, 1.0, "asserted").check_server("r", hidden)
    settings = PostgresSettings.of(2.0, 1.0, "verify")
    with pytest.raises(UnsafeStore, match=r"does not report fsync, .*asserted"):
        settings.check_server("r", hidden)
    assert settings.durability == "unverified"
    with pytest.raises(UnsafeStore, match="13 or later"):
        settings.check_server("r", [b"on", b"on", b"120005", None])


@pytest.mark.parametrize("fsync", [b"on", b"off"])
def test_standby_is_retryable_only_if_it_is_otherwise_safe(fsync: bytes) -> None:
    with pytest.raises(UnsafeStore, match="standby") as rejected:
        PostgresSettings.of(15, 10, "verify").check_server("r", [fsync, b"on", b"150000", b"standby"])
    assert isinstance(rejected.value, RetryableError) == (fsync == b"on")


def test_permission_error_lists_required_privileges(bench: Bench) -> None:
    role = f"role_{bench.schema}"
    bench.sql(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    dsn = f"{bench.server.dsn} user={role} password=secret"
    store = bench.open(dsn)
    with pytest.raises(StoreFailed, match="needs USAGE"):
        store.claim("r", Grant(7))
    bench.sql(f"GRANT USAGE ON SCHEMA {{}} TO {role}")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE ON {{}}.marks TO {role}")
    bench.sql(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {{}}.data TO {role}")
    handle = store.claim("r", Grant(7))
    handle.write(b"one")
    handle.write(b"two")
    assert (handle.read(), handle.delete()) == (b"two", True)


# Transaction poolers


@pytest.fixture(scope="module")
def pooler(zkfence_postgres: LocalPostgres) -> Iterator[LocalPgBouncer]:
    with LocalPgBouncer(zkfence_postgres, config={"default_pool_size": 2, "server_round_robin": 1}) as pooler:
        yield pooler


@pytest.mark.slow
def test_all_operations_work_through_transaction_pooler(bench: Bench, pooler: LocalPgBouncer) -> None:
    # Many clients share two server sessions, so any leftover session state would affect another client.
    first, second = bench.open(pooler.dsn), bench.open(pooler.dsn)
    first.migrate()
    assert first.check() == "verified"
    for token in range(2, 40, 2):
        older, newer = first.claim("r", Grant(token)), second.claim("other", Grant(token))
        for number in range(3):
            older.write(b"%d" % number)
            newer.write(b"%d" % -number)
        with older.transaction() as conn, newer.transaction(isolation_level="SERIALIZABLE") as other:
            bench.add(conn, token)
            bench.add(other, token + 1)
        with pytest.raises(StaleToken):
            second.claim("r", Grant(token - 1))
        assert (older.read(), newer.delete()) == (b"2", True)
    assert bench.rows == list(range(2, 40))
    with pytest.raises(TransactionEnded), second.claim("r", Grant(99)).transaction() as conn:
        conn.execute("COMMIT")
    with psycopg.connect(pooler.dsn, autocommit=True) as conn:
        for _ in range(4):
            left = conn.execute(
                "SELECT current_setting('lock_timeout'), current_setting('idle_in_transaction_session_timeout'), "
                "(SELECT count(*) FROM pg_prepared_statements), "
                "(SELECT count(*) FROM pg_locks WHERE locktype = 'advisory')",
                prepare=False,
            ).fetchone()
            assert left == ("0", "0", 0, 0)


def count_prepared(bench: Bench, database: Any, resource: str) -> int:
    """Return the number of prepared statements in the session after repeated writes."""
    handle = bench.open(database).claim(resource, Grant(7))
    for number in range(8):
        handle.write(b"%d" % number)
    with handle.transaction() as conn:
        [(count,)] = conn.execute("SELECT count(*) FROM pg_prepared_statements", prepare=False).fetchall()
        return int(count)


@pytest.mark.slow
def test_statements_are_prepared_only_without_pooler(bench: Bench, pooler: LocalPgBouncer) -> None:
    with ConnectionPool(bench.server.dsn, min_size=1) as direct, ConnectionPool(pooler.dsn, min_size=1) as pooled:
        assert count_prepared(bench, direct, "a") > 0
        assert count_prepared(bench, pooled, "b") == 0
    assert count_prepared(bench, bench.server.dsn, "c") > 0
    assert count_prepared(bench, pooler.dsn, "d") == 0


def test_statements_are_not_prepared_with_client_cursor(bench: Bench) -> None:
    def reset(conn: psycopg.Connection[Any]) -> None:
        conn.execute("DISCARD ALL")  # With a ClientCursor, psycopg does not notice that this drops prepared statements.

    options = {"cursor_factory": psycopg.ClientCursor, "autocommit": True}
    with ConnectionPool(bench.server.dsn, min_size=1, kwargs=options, reset=reset) as pool:
        handle = bench.open(pool).claim("r", Grant(7))
        for number in range(20):
            handle.write(b"%d" % number)
            assert handle.read() == b"%d" % number


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["threads", "tasks"])
def test_forked_child_opens_new_connections(bench: Bench, receiver: str) -> None:
    script = Path(__file__).with_name("tools") / "forking_client.py"
    ran = subprocess.run(
        [
            sys.executable,
            "-W",
            "error",
            "-W",
            "ignore::DeprecationWarning",
            script,
            receiver,
            bench.server.dsn,
            bench.schema,
        ],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    first, child, parent = ran.stdout.split()
    assert first == parent != child


@pytest.mark.slow
def test_newer_claim_waits_for_transaction_through_pooler(bench: Bench, pooler: LocalPgBouncer) -> None:
    handle = bench.open(pooler.dsn).claim("r", Grant(7))
    newer = bench.open(pooler.dsn)
    with handle.transaction() as conn:
        bench.add(conn, 1)
        thread = threading.Thread(target=lambda: newer.claim("r", Grant(8)))
        thread.start()
        bench.wait_for_blocked_session()
    thread.join()
    assert bench.rows == [1]
    with pytest.raises(StaleToken):
        handle.write(b"late")


def test_request_fails_if_trigger_skips_mark_update(bench: Bench) -> None:
    store = bench.open()
    handle = store.claim("r", Grant(7))
    bench.sql("CREATE FUNCTION {}.keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
    bench.sql("CREATE TRIGGER keeps BEFORE INSERT OR UPDATE ON {}.marks FOR EACH ROW EXECUTE FUNCTION {}.keep()")
    for attempt in (lambda: store.claim("r", Grant(8)), lambda: handle.write(b"data"), handle.delete):
        with pytest.raises(UnsafeStore, match="could not be updated"):
            attempt()
    with pytest.raises(UnsafeStore, match="could not be updated"), handle.transaction():
        pytest.fail("the block must not run")
    with pytest.raises(MarkCorrupt, match="cannot be inserted"):
        store.claim("new", Grant(8))
    assert handle.read() is None
    bench.sql("DROP TRIGGER keeps ON {}.marks")
    store.claim("r", Grant(8)).write(b"data")
