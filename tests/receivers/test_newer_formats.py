"""Data that a newer release wrote gets the advice to upgrade. Restoring it, as for damage, would lose changes."""

import contextlib
import os
import sqlite3
import uuid

import pytest

from zkfence import FencedLock, NamespaceDamaged, connect
from zkfence.testing import MemoryZooKeeper
from zkfence_receivers import FileReceiver, MarkCorrupt, PostgresReceiver, RedisReceiver, SqliteReceiver, UnsafeStore
from zkfence_receivers.conformance import Grant

UPGRADE = r"A newer release of zkfence wrote it\. Leave it as it is, and upgrade this worker$"


def assert_advice(store, set_format, resource="r"):
    store.claim(resource, Grant(1)).write(b"data")
    for version, advice in (9, UPGRADE), (0, "restore it"):
        set_format(version)
        for request in lambda: store.mark(resource), lambda: store.claim(resource, Grant(2)):
            with pytest.raises(MarkCorrupt, match=advice):
                request()


def test_redis(zkfence_redis):
    with zkfence_redis.client() as client, RedisReceiver(client, prefix=(prefix := uuid.uuid4().hex)) as store:
        assert_advice(store, lambda version: client.setrange(*client.keys(f"{prefix}*mark*"), 0, str(version)))


def test_postgres(zkfence_postgres):
    schema = f"s_{uuid.uuid4().hex}"
    with (
        zkfence_postgres.connect(autocommit=True) as admin,
        PostgresReceiver(zkfence_postgres.dsn, schema=schema) as store,
    ):
        store.migrate()
        assert_advice(store, lambda version: admin.execute(f"UPDATE {schema}.marks SET v = {version}"))
        admin.execute(f"DROP SCHEMA {schema} CASCADE")


def test_sqlite(tmp_path):
    with (
        SqliteReceiver(path := tmp_path / "db") as store,
        contextlib.closing(sqlite3.connect(path, autocommit=True)) as admin,
    ):
        assert_advice(store, lambda version: admin.execute(f"UPDATE zkfence_marks SET v = {version}"))
        admin.execute("UPDATE zkfence_format SET version = 9")
    with pytest.raises(UnsafeStore, match=UPGRADE), SqliteReceiver(path) as store:
        store.mark("r")


@pytest.mark.parametrize(
    ("old", "new"), [(b'{"v":2', b'{"v":9'), (b'{"v":1', b'{"v":9'), (b'{"v":2', b'{"v":2,"form":"table"')]
)
def test_mark_file(tmp_path, old, new):
    with FileReceiver(tmp_path) as store:
        store.claim("r", Grant(1))
    [mark] = tmp_path.glob(".*/r.mark")
    mark.write_bytes(mark.read_bytes().replace(old, new))
    with FileReceiver(tmp_path) as store, pytest.raises(MarkCorrupt, match=UPGRADE):
        store.claim("r", Grant(2))


def test_file_attribute_and_store(tmp_path):
    with FileReceiver(tmp_path) as store:
        store.claim("r", Grant(1)).write(b"data")
    if "user.zkfence" in os.listxattr(tmp_path / "r"):
        os.setxattr(tmp_path / "r", "user.zkfence", b"\x09")
        with FileReceiver(tmp_path) as store, pytest.raises(MarkCorrupt, match=UPGRADE):
            store.claim("r", Grant(2))
    [settings] = [each for each in tmp_path.glob(".*/*") if each.is_file() and b'"keeping"' in each.read_bytes()]
    settings.write_text('{"v": 9}')
    with pytest.raises(UnsafeStore, match=UPGRADE):
        FileReceiver(tmp_path)


@pytest.mark.parametrize("node", ["/zkfence", "/zkfence/locks/job"])
def test_zookeeper(node):
    with MemoryZooKeeper() as server:
        with connect(server.hosts, session_timeout=30) as zk:
            FencedLock(zk, "job").acquire().release()
            zk.set(node, b'{"v":9}')
        with connect(server.hosts, session_timeout=30) as zk, pytest.raises(NamespaceDamaged, match=UPGRADE):
            FencedLock(zk, "job").acquire()
