"""MySQL-specific receiver tests: resource names, server settings, URLs and connections."""

import os
from collections.abc import Callable
from typing import Any

import pymysql
import pytest
from pymysql.constants import ER
from pymysql.converters import conversions

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import Handle, MySQLReceiver, OutcomeUnknown, StoreFailed, UnsafeStore
from zkfence_receivers._mysql._settings import MySQLSettings
from zkfence_receivers.conformance import Grant

from .tools.bench import Bench, add
from .tools.splitting_proxy import SplittingConnection

NAMES = ["a", "A", "a ", "ä", "a\0", "a%", "a'\\", "\N{SNOWMAN}", "x" * 255, "x" * 254 + "X"]


def test_names_equal_under_collation_are_distinct_resources(bench: Bench) -> None:
    store = bench.open()
    for token, name in enumerate(NAMES, 1):
        store.claim(name, Grant(token)).write(name.encode())
    for token, name in enumerate(NAMES, 1):
        mark = store.mark(name)
        assert mark is not None
        assert (mark.token, store.size(name)) == (token, len(name.encode()))


@pytest.mark.parametrize(
    ("name", "value"), [("innodb_flush_log_at_trx_commit", 2), ("innodb_flush_log_at_trx_commit", 0)]
)
def test_non_durable_server_is_rejected(bench: Bench, name: str, value: int) -> None:
    store, asserted_store = bench.open(), bench.open(durability="asserted")
    handle = store.claim("r", Grant(7))
    with bench.setting(name, value):
        for request in (lambda: handle.write(b"data"), store.check, lambda: store.claim("r", Grant(8))):
            with pytest.raises(UnsafeStore, match=name):
                request()
        asserted_store.claim("s", Grant(1))
    handle.write(b"data")


@pytest.mark.parametrize(("values", "name"), [((1, 1, 0, 1), "sync_binlog"), ((1, 0, 0, "OFF"), "innodb_doublewrite")])
def test_settings_unsafe_on_power_failure_are_rejected(values: tuple[object, ...], name: str) -> None:
    settings = MySQLSettings.of(15, 10, "verify")
    assert settings.check_server("r", (1_000_000, 0, 0, 1, 0, 0, 1)) > 400_000
    with pytest.raises(UnsafeStore, match=rf"{name} is .*in my.cnf"):
        settings.check_server("r", (1_000_000, 0, 0, *values))


@pytest.mark.parametrize(("name", "value"), [("sync_binlog", "2"), ("innodb_doublewrite", "'DETECT_ONLY'")])
def test_fast_path_rejects_partial_durability(bench: Bench, name: str, value: str) -> None:
    """The binary log and the doublewrite buffer are chosen at startup, so the queries get constants in their place."""
    variables = {"log_bin": "1", "sync_binlog": "1"}

    def connect() -> Any:
        def query(sql: str | bytes) -> int:
            text = sql if isinstance(sql, str) else sql.decode()
            for variable, constant in variables.items():
                text = text.replace(f"@@{variable}", constant)
            return plain_query(text)

        connection: Any = bench.connect()
        plain_query, connection.query = connection.query, query
        return connection

    store = bench.open(connect)
    handle = store.claim("r", Grant(7))
    handle.write(b"durable")
    variables[name] = value
    with pytest.raises(UnsafeStore, match=name):
        handle.write(b"data")
    with pytest.raises(UnsafeStore, match=name), store.transaction("r", Grant(8)):
        pytest.fail("the block must not run")
    assert handle.read() == b"durable"


def test_read_is_not_taken_from_writable_replica(bench: Bench) -> None:
    """A session with an old snapshot and its own ``server_id`` stands in for a lagging replica."""
    if not bench.is_mariadb:
        pytest.skip("only MariaDB has a server_id for each session")
    server = bench.server
    login = {"host": server.host, "port": server.port, "user": "root", "password": server.password}
    with bench.connect() as replica:
        replica.query("SET SESSION server_id = 99")
        store = bench.open(lambda: SplittingConnection(replica, **login, database=bench.database))
        handle = store.claim("r", Grant(7))
        handle.write(b"old")
        replica.query("START TRANSACTION WITH CONSISTENT SNAPSHOT")
        handle.write(b"new")
        assert handle.read() == b"new"
        with pytest.raises(UnsafeStore, match="a proxy sends reads to"):
            store.check()


def test_non_transactional_tables_are_rejected(bench: Bench) -> None:
    bench.sql("ALTER TABLE zkfence_resources ENGINE = MyISAM")
    with pytest.raises(UnsafeStore, match="ENGINE = InnoDB"):
        bench.open().claim("r", Grant(7))


def test_oversized_value_is_rejected_before_sending(bench: Bench) -> None:
    with bench.setting("max_allowed_packet", 16 << 20):
        handle = bench.open().claim("r", Grant(7))
    with pytest.raises(StoreFailed, match="9,000,000"):
        handle.write(bytes(9_000_000))  # Encoding doubles the size, which exceeds 16 MiB.
    handle.write(bytes(8_000_000))


def test_writes_commit_with_completion_type_chain(bench: Bench) -> None:
    with bench.setting("completion_type", "CHAIN"):
        handle = bench.open().claim("r", Grant(7))
        for data in (b"first", b"second"):
            handle.write(data)
            assert bench.sql("SELECT data FROM zkfence_resources") == ((data,),)


def test_documented_privileges_are_required_and_sufficient(bench: Bench) -> None:
    user = f"u_{bench.database[2:]}"
    bench.sql(f"CREATE USER {user}@'127.0.0.1' IDENTIFIED BY 'secret'")
    store = bench.open(lambda: bench.connect(user=user, password="secret"))
    bench.sql(f"GRANT SELECT ON {bench.database}.* TO {user}@'127.0.0.1'")
    with pytest.raises(StoreFailed, match="SELECT, INSERT and UPDATE"):
        store.claim("r", Grant(7))
    bench.sql(f"GRANT INSERT, UPDATE ON {bench.database}.zkfence_resources TO {user}@'127.0.0.1'")
    handle = store.claim("r", Grant(7))
    handle.write(b"data")
    assert (handle.read(), handle.delete()) == (b"data", True)
    with handle.transaction():
        pass
    bench.sql(f"DROP USER {user}@'127.0.0.1'")


def test_missing_tables_error_suggests_migrate(bench: Bench) -> None:
    bench.sql("DROP TABLE zkfence_resources, zkfence_resets, zkfence_outbox")
    store = bench.open()
    with pytest.raises(StoreFailed, match="migrate"):
        store.claim("r", Grant(7))
    store.migrate()
    store.migrate()
    store.claim("r", Grant(7))


def test_killed_idle_connection_is_replaced(bench: Bench) -> None:
    store = bench.open()
    handle = store.claim("r", Grant(7))
    handle.write(b"data")
    with handle.transaction() as connection:
        add(connection, 1)
    for request in (handle.read, lambda: handle.write(b"more"), lambda: handle.transaction().__enter__()):
        for (number,) in bench.sql("SELECT id FROM information_schema.processlist WHERE db = DATABASE()"):
            if number != bench.connection.thread_id():
                try:
                    bench.sql(f"KILL {number}")
                except pymysql.Error as error:  # A session that was killed earlier can be listed and then end.
                    if error.args[0] != ER.NO_SUCH_THREAD:
                        raise
        request()


@pytest.mark.parametrize("applied", [True, False])
@pytest.mark.parametrize(
    ("change", "last"), [(lambda handle: handle.write(b"more"), "UPDATE"), (lambda handle: handle.delete(), "COMMIT")]
)
def test_unacknowledged_change_is_applied_once(
    bench: Bench, change: Callable[[Handle], object], last: str, applied: bool
) -> None:
    with Proxy(bench.server.port) as proxy:
        handle = bench.open(bench.url(proxy.port)).claim("r", Grant(7))
        handle.write(b"data")
        (proxy.lose_reply if applied else proxy.lose_request)(last)
        assert change(handle) in (None, True)
        assert proxy.lost
        assert handle.read() == (b"more" if last == "UPDATE" else None)
    # A retry that detects the duplicate still updates the row, to force a flush to disk.
    assert bench.sql("SELECT changes FROM zkfence_resources") == ((4 if applied else 3,),)


def test_lost_response_from_unreachable_server_raises_outcome_unknown(bench: Bench) -> None:
    with Proxy(bench.server.port) as proxy:
        handle = bench.open(bench.url(proxy.port)).claim("r", Grant(7))
        proxy.lose_reply("UPDATE", then=lambda: setattr(proxy, "refusing", True))
        with pytest.raises(OutcomeUnknown) as caught:
            handle.write(b"data")
    bench.open().apply_stamped("r", b"data", caught.value.stamp)
    assert bench.sql("SELECT data, changes FROM zkfence_resources") == ((b"data", 3),)


def test_custom_connection_options_do_not_affect_receiver(bench: Bench) -> None:
    options: dict[str, Any] = {"cursorclass": pymysql.cursors.DictCursor, "charset": "latin1", "use_unicode": False}
    conv = {kind: how for kind, how in conversions.items() if isinstance(kind, type)}  # Disable all decoders.
    store = bench.open(lambda: bench.connect(autocommit=False, conv=conv, **options))
    handle = store.claim("ä", Grant(7))
    handle.write(b"\xff'\\data")
    assert handle.read() == b"\xff'\\data"
    with handle.transaction() as connection, connection.cursor() as cursor:
        cursor.execute("USE test")
        cursor.execute("SELECT 1 AS one")
        assert cursor.fetchall() == [{"one": b"1"}]
    with handle.transaction():  # USE has not redirected the receiver's queries.
        pass


def test_forked_child_opens_new_connections(bench: Bench) -> None:
    handle = bench.open().claim("r", Grant(7))
    store = bench.open()
    store.claim("s", Grant(7))
    child = os.fork()
    if not child:
        status = 1
        try:
            store.claim("s", Grant(8))
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    store.claim("s", Grant(9))
    handle.write(b"data")


@pytest.mark.parametrize(
    "url",
    [
        "mysql://root:sec/ret@host/shop",
        "mysql://root:secret@host",
        "mysql://root:secret@host/shop/more",
        "mysql://root:secret@host/shop?timeout=secret",
        "postgresql://root:secret@host/shop",
        "host=db password=secret",
    ],
)
def test_invalid_url_is_rejected_without_leaking_password(url: str) -> None:
    with pytest.raises(ValueError, match=r"mysql://user@host/database|pymysql\.connect") as caught:
        MySQLReceiver(url)
    assert "ret" not in str(caught.value)


def test_invalid_connection_factory_is_rejected(bench: Bench) -> None:
    with pytest.raises(TypeError, match="lambda"):
        MySQLReceiver(bench.connection)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match=r"pymysql\.Connection"):
        bench.open(lambda: None).claim("r", Grant(7))
    shared = bench.connect()
    with pytest.raises(TypeError, match="new connection each time"):
        bench.open(lambda: shared).claim("r", Grant(7)).transaction().__enter__()
    with pytest.raises(StoreFailed, match="no database selected"):
        bench.open(lambda: bench.server.connect(database=None)).claim("r", Grant(7))
    with pytest.raises(ValueError, match="outlast"):
        MySQLReceiver(bench.url(), lock_timeout=10)
