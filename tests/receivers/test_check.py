"""`check()` and `zkfence receiver check` pass and fail together, on every kind of store."""

import asyncio
import re
import sqlite3
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import NamedTuple

import pytest
import redis.asyncio

from tests.cli.tools.receiver_command import run
from tests.tools.postgres_url import postgres_url
from zkfence.verify import Recorder
from zkfence_receivers import (
    FileReceiver,
    MemoryReceiver,
    Outbox,
    PostgresReceiver,
    SqliteReceiver,
    StoreBusy,
    StoreFailed,
    UnsafeStore,
    aio,
    gateway,
    open_receiver,
)
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalRedis

from .http.tools.http_server import serving
from .object_store.tools.google import google


class Store(NamedTuple):
    """``faults`` maps the name of each fault to a context manager that causes it."""

    url: str
    faults: dict
    check_async: object = None


@contextmanager
def running(execute, fault, repair):
    execute(fault)
    try:
        yield
    finally:
        execute(repair)


@pytest.fixture
def in_memory(tmp_path, monkeypatch):
    """Simulate a mount table, and return a fault that moves its file system into memory."""
    monkeypatch.setenv("TMP", str(tmp_path))  # writers accept a tmpfs only in a temporary directory
    table, entry = tmp_path / "mountinfo", "1 0 8:1 / / rw - {} source rw\n"
    table.write_text(entry.format("ext4"))
    monkeypatch.setattr("zkfence_receivers._mounts.MOUNTS", table)
    return running(table.write_text, entry.format("tmpfs"), entry.format("ext4"))


@pytest.fixture
def file(tmp_path, in_memory):
    FileReceiver(tmp_path / "store").close()
    return Store(str(tmp_path / "store"), {"tmpfs": in_memory})


@pytest.fixture
def sqlite(tmp_path, in_memory):
    SqliteReceiver(tmp_path / "store.db").close()
    with closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as other:
        locked = running(other.execute, "BEGIN IMMEDIATE", "ROLLBACK")
        yield Store(f"{tmp_path}/store.db?lock_timeout=50ms", {"tmpfs": in_memory, "locked": locked})


@pytest.fixture(scope="module")
def redis_server():
    with LocalRedis() as server:
        yield server


@pytest.fixture(name="redis")
def redis_store(redis_server):
    async def check_async():
        async with redis.asyncio.from_url(redis_server.url) as client:
            return await aio.RedisReceiver(client).check()

    def setting(name, faulty, right):
        return running(lambda value: admin.config_set(name, value), faulty, right)

    with redis_server.client() as admin:
        faults = {"everysec": setting("appendfsync", "everysec", "always"), "full": setting("maxmemory", 1, 0)}
        yield Store(redis_server.url, faults, check_async)


@pytest.fixture
def postgres(zkfence_postgres):
    async def check_async():
        async with aio.PostgresReceiver(zkfence_postgres.dsn, schema=schema) as store:
            return await store.check()

    def altered(table, fault, repair):
        return running(lambda change: admin.execute(f"ALTER TABLE {schema}.{table} {change}"), fault, repair)

    schema = f"checked_{uuid.uuid4().hex}"
    with zkfence_postgres.connect(autocommit=True) as admin:
        store = PostgresReceiver(admin, schema=schema)
        store.migrate()
        admin.execute(f"CREATE TABLE {schema}.orders (id integer)")
        store.protect(f"{schema}.orders", resource="order-{id}")
        rename = f"ALTER TABLE {schema}.{{}} RENAME TO {{}}"
        faults = {
            "triggers": altered("orders", "DISABLE TRIGGER ALL", "ENABLE TRIGGER ALL"),
            "unlogged": altered("marks", "SET UNLOGGED", "SET LOGGED"),
            "not migrated": running(admin.execute, rename.format("marks", "away"), rename.format("away", "marks")),
        }
        yield Store(postgres_url(zkfence_postgres.dsn, schema=schema), faults, check_async)


@pytest.fixture
def mysql(zkfence_mariadb):
    @contextmanager
    def without_trigger():
        admin.execute("SHOW TRIGGERS LIKE 'orders'")
        admin.execute(f"DROP TRIGGER `{admin.fetchone()[0]}`")
        yield
        store.protect("orders", resource="order-{id}")

    name = f"checked_{uuid.uuid4().hex}"
    url = zkfence_mariadb.url_at(zkfence_mariadb.port, name)
    with zkfence_mariadb.connect() as connection, connection.cursor() as admin, open_receiver(url) as store:
        for statement in (f"CREATE DATABASE {name}", f"USE {name}", "CREATE TABLE orders (id integer PRIMARY KEY)"):
            admin.execute(statement)
        store.migrate(routines=True)
        store.protect("orders", resource="order-{id}")
        yield Store(url, {"triggers": without_trigger()})


@pytest.fixture
def s3(zkfence_moto, monkeypatch):
    def set_rule(status):
        rule = {"ID": "expire", "Status": status, "Filter": {"Prefix": ""}, "Expiration": {"Days": 1}}
        client.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})

    for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(variable, "anyone")
    with closing(zkfence_moto.client()) as client:
        client.create_bucket(Bucket=(bucket := uuid.uuid4().hex))
        url = f"s3://{bucket}/reports?endpoint_url={zkfence_moto.url}&region=us-east-1"
        yield Store(url, {"expiry": running(set_rule, "Enabled", "Disabled")})


@pytest.fixture
def objects(monkeypatch):
    def ignore_condition(request):
        del request.headers["x-goog-if-generation-match"]

    monkeypatch.setenv("GOOGLE_BEARER_TOKEN", "local")  # prevents a credential lookup
    with google() as server:
        fault = running(lambda each: setattr(server, "interceptor", each), ignore_condition, server.interceptor)
        yield Store(f"gs://bucket/reports?endpoint_url=http://127.0.0.1:{server.server_port}", {"unconditional": fault})


@pytest.fixture
def http(sqlite, monkeypatch):
    monkeypatch.setattr("zkfence_receivers._http._gateway._HEALTH_TTL", 0)
    monkeypatch.setenv("ZKFENCE_GATEWAY_KEY", "s3cret")
    with open_receiver(sqlite.url) as store, serving(gateway(store, key="s3cret")) as url:
        yield Store(url, sqlite.faults)


@pytest.mark.parametrize(
    ("kind", "fault", "error", "message"),
    [
        ("file", "tmpfs", UnsafeStore, "a reboot erases"),
        ("sqlite", "tmpfs", UnsafeStore, "a reboot erases"),
        ("sqlite", "locked", StoreBusy, "lock"),
        ("redis", "everysec", UnsafeStore, "appendfsync"),
        ("redis", "full", StoreFailed, "maxmemory"),
        ("postgres", "triggers", UnsafeStore, "zkfence_update on .* is disabled"),
        ("postgres", "unlogged", UnsafeStore, "SET LOGGED"),
        ("postgres", "not migrated", UnsafeStore, "call migrate"),
        ("mysql", "triggers", UnsafeStore, "protected table orders"),
        ("s3", "expiry", UnsafeStore, "lifecycle rule"),
        ("objects", "unconditional", UnsafeStore, "cannot enforce fencing"),
        ("http", "locked", StoreFailed, "StoreBusy"),
    ],
)
def test_fault_fails_every_check_until_it_is_repaired(request, kind, fault, error, message):
    url, faults, check_async = request.getfixturevalue(kind)
    with open_receiver(url) as store:
        checks = [store.check, lambda: asyncio.run((check_async or aio.in_threads(store).check)())]

        def assert_healthy():
            assert [check() for check in checks] == ["unverified" if kind == "http" else "verified"] * 2
            assert run("check", url).status == 0

        assert_healthy()
        with faults[fault]:
            for check in checks:
                with pytest.raises(error, match=message):
                    check()
            printed = run("check", url)
            assert printed.status == 1
            assert re.search(f"UNSAFE: .*{message}", printed.stdout), printed
        assert_healthy()
        store.claim(fault, Grant(7)).write(b"the next job")


@pytest.mark.parametrize(("kind", "fault"), [("file", "tmpfs"), ("sqlite", "tmpfs"), ("redis", "everysec")])
def test_asserted_durability_skips_the_settings(request, kind, fault):
    url, faults, _ = request.getfixturevalue(kind)
    url += f"{'&' if '?' in url else '?'}durability=asserted"
    with faults[fault], open_receiver(url) as store:
        assert (store.check(), run("check", url).status) == ("asserted", 3)


def test_asserted_durability_does_not_excuse_an_unprotected_table(postgres):
    url = f"{postgres.url}&durability=asserted"
    with postgres.faults["triggers"], open_receiver(url) as store, pytest.raises(UnsafeStore, match="disabled"):
        store.check()


@pytest.mark.parametrize("kind", ["file", "redis", "postgres", "objects"])
def test_workers_that_start_together_pass_the_check(request, kind):
    def start(_):
        with open_receiver(url) as store:
            return store.check()

    url = request.getfixturevalue(kind).url
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(start, range(8))) == {"verified"}


def test_check_leaves_a_supplied_connection_idle_and_the_store_empty(zkfence_postgres):
    with zkfence_postgres.connect() as connection:
        store = PostgresReceiver(connection, schema=(schema := f"checked_{uuid.uuid4().hex}"))
        store.migrate()
        assert store.check() == "verified"
        assert (connection.autocommit, connection.info.transaction_status.name) == (False, "IDLE")
        assert connection.execute(f"SELECT * FROM {schema}.marks").fetchall() == []


def test_relay_starts_although_the_check_would_fail(sqlite):
    with sqlite.faults["tmpfs"], open_receiver(sqlite.url) as store:
        Outbox(store).relay([], print)


def test_recorded_receiver_checks_its_store_without_recording_a_claim(file, tmp_path):
    recorder = Recorder(tmp_path / "history", "worker")
    with recorder.receiver(FileReceiver(file.url), store="files") as store:
        assert store.check() == "verified"
        with file.faults["tmpfs"], pytest.raises(UnsafeStore):
            store.check()
    assert not any("zkfence-health" in path.read_text() for path in (tmp_path / "history").iterdir())


def test_receiver_without_settings_is_unverified():
    assert MemoryReceiver().check() == "unverified"
