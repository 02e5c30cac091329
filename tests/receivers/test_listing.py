"""``resources()`` beyond the conformance kit: several pages, limited accounts, and each store's special cases."""

import asyncio
import os
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import (
    FileReceiver,
    MarkCorrupt,
    MemoryReceiver,
    MySQLReceiver,
    PostgresReceiver,
    ReceiverError,
    S3Receiver,
    SqliteReceiver,
    Stamp,
    StoreFailed,
    Token,
    aio,
    open_receiver,
)
from zkfence_receivers._listing import PAGE_SIZE
from zkfence_receivers.conformance import stamp

from ..tools.fresh_servers import postgres as postgres

LONG = "長" * 80


@pytest.fixture
def in_memory():
    """A directory on tmpfs, whose listings miss entries that are replaced meanwhile."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def bucket(zkfence_moto):
    prefix = os.urandom(6).hex()
    with closing(zkfence_moto.client()) as client:
        yield S3Receiver(client, zkfence_moto.bucket, prefix=prefix, durability="asserted"), client, prefix


def listed_async(store, prefix=""):
    async def collect():
        async with store:
            return [name async for name in store.resources(prefix)]

    return asyncio.run(collect())


@pytest.mark.parametrize("kind", ["sqlite", *slow("postgres", "mariadb", "redis")])
def test_listing_of_several_pages_has_each_name_once(request, in_memory, kind):
    if kind == "sqlite":
        store = SqliteReceiver(in_memory / "marks.db")
    elif kind == "redis":
        store = open_receiver(f"{request.getfixturevalue('zkfence_redis').url}?prefix=l*{os.urandom(6).hex()}")
    else:
        store = request.getfixturevalue(f"zkfence_{kind}_store")
    last_of_page = f"b{PAGE_SIZE - 1:04}"
    inside = [f"b{number:04}" for number in range(PAGE_SIZE)] + [last_of_page + end for end in ("\0", " ", "!", "é")]
    with store:
        for name in ("a", *inside, "c"):
            store.claim(name, stamp(5))
        assert sorted(store.resources("b")) == sorted(inside)
        assert sorted(store.resources()) == sorted(["a", *inside, "c"])
        assert sorted(listed_async(aio.in_threads(store), "b")) == sorted(inside)


def test_postgres_worker_lists_with_its_usual_privileges(postgres, zkfence_postgres):
    role = f"lister_{os.urandom(6).hex()}"
    with zkfence_postgres.connect(autocommit=True) as connection:
        connection.execute(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    with PostgresReceiver(postgres) as owner:
        owner.migrate(grant=role)
        owner._raise_floor("id/order-", Token(9), all_upgraded=True)
    dsn = f"{postgres} user={role} password=secret"
    with PostgresReceiver(dsn) as store, PostgresReceiver(dsn, max_connections=1) as other:
        store.claim("a", stamp(5))
        with store.transaction("a", stamp(6)):  # a listing does not wait for a locked mark
            assert [(name, other.size(name)) for name in other.resources()] == [("a", None)]
        assert store._all_floors() == {"id/order-": 9}
    assert listed_async(aio.PostgresReceiver(dsn)) == ["a"]


def test_mysql_worker_lists_but_hidden_floors_are_an_error(zkfence_mariadb, zkfence_mariadb_store):
    user = f"lister_{os.urandom(6).hex()}"
    with zkfence_mariadb.connect(autocommit=True) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE USER {user} IDENTIFIED BY 'secret'")
        cursor.execute(f"GRANT SELECT, INSERT, UPDATE ON zkfence_resources TO {user}")
    zkfence_mariadb_store.claim("a", stamp(5))
    with MySQLReceiver(f"mysql://{user}:secret@{zkfence_mariadb.url.partition('@')[2]}") as store:
        with zkfence_mariadb_store.transaction("a", stamp(6)):  # a listing does not wait for a locked mark
            assert list(store.resources()) == ["a"]
        with pytest.raises(StoreFailed, match="SELECT on zkfence_floors"):
            store._all_floors()


@pytest.mark.parametrize("kind", [FileReceiver, SqliteReceiver])
def test_read_only_receiver_lists_and_creates_nothing(tmp_path, kind):
    with kind(tmp_path / "store", read_only=True) as reader:
        assert list(reader.resources()) == []
        assert list(tmp_path.iterdir()) == []
        with kind(tmp_path / "store") as writer:
            writer.claim("a/1", stamp(5))
            writer.check()
        before = sorted(tmp_path.rglob("*"))
        assert list(reader.resources()) == ["a/1"]
        assert sorted(tmp_path.rglob("*")) == before
    with pytest.raises(StoreFailed, match="closed"):
        list(reader.resources())


def test_files_folders_and_datasets_are_listed_without_their_locks(tmp_path):
    with FileReceiver(tmp_path, lock_timeout=0.1) as store, FileReceiver(tmp_path, read_only=True) as reader:
        store.claim("file.lock", stamp(5)).write(b"data")
        store.claim_folder("folder.mark", stamp(6)).write("part", b"data")
        store.claim_dataset("dataset", stamp(7))
        with store._locks.hold("dataset.lock", "dataset"):  # as a paused writer does
            tokens = {each.resource: each.read_mark().token for each in reader._list_marks("")}
        assert tokens == {"file.lock": 5, "folder.mark": 6, "dataset": 7}


def test_file_listing_misses_no_mark_that_is_replaced_meanwhile(in_memory):
    names = [f"{number:0200}" for number in range(200)]  # more than one read of the directory returns
    with FileReceiver(in_memory) as store:
        for name in names:
            store.claim(name, stamp(5))
        listing = store.resources()
        first = next(listing)
        for name in names:
            store.claim(name, stamp(6))
        assert sorted([first, *listing]) == names


def test_file_that_lost_its_lock_file_or_mark_file_is_listed(tmp_path):
    with FileReceiver(tmp_path) as store:
        if store.keeping != "xattr":
            pytest.skip("the file system has no extended attributes")
        for name in "ab":
            store.claim(name, stamp(5)).write(b"data")
        (tmp_path / ".zkfence" / "a.lock").unlink()
        (tmp_path / ".zkfence" / "b.mark").unlink()
        assert sorted(store.resources()) == ["a", "b"]
        with pytest.raises(MarkCorrupt, match="mark file"):
            [each.read_mark() for each in store._list_marks("b")]


def test_removed_file_store_is_not_listed_as_empty(tmp_path):
    with FileReceiver(tmp_path / "store") as store:
        shutil.rmtree(tmp_path / "store")
        with pytest.raises(StoreFailed, match="removed"):
            list(store.resources())


def test_long_name_that_an_earlier_release_did_not_record_is_reported_last(zkfence_moto, bucket):
    store, client, prefix = bucket
    store.claim(f"{LONG}1", Stamp(Token(5), f"id/{LONG}1"))
    store.claim(f"{LONG}2", stamp(5))
    store.claim("short", stamp(5))
    for each in client.list_objects_v2(Bucket=zkfence_moto.bucket, Prefix=prefix)["Contents"]:
        if each["Key"].endswith("/name"):
            client.delete_object(Bucket=zkfence_moto.bucket, Key=each["Key"])

    async def collect(found):
        async for name in aio.in_threads(store).resources():
            found.append(name)

    with pytest.raises(ReceiverError, match=f"except for 1 resources.*'{LONG[:19]}'"):
        asyncio.run(collect(found := []))
    assert sorted(found) == ["short", f"{LONG}1"]  # the second is named like its lock
    assert list(store.resources("s")) == ["short"]
    assert [each.read_mark().token for each in store._list_marks(LONG)] == [5, 5]

    store.claim(f"{LONG}2", stamp(6))
    assert sorted(store.resources(LONG)) == [f"{LONG}1", f"{LONG}2"]


def test_file_in_dataset_is_not_taken_for_a_pointer(zkfence_moto, bucket):
    store, client, prefix = bucket
    store.claim_dataset("sales", stamp(5))
    client.put_object(Bucket=zkfence_moto.bucket, Key=f"{prefix}/.zkfence/sales/data/1/pointer.json", Body=b"{}")
    assert list(store.resources()) == ["sales"]


def test_only_names_of_health_checks_are_left_out():
    store = MemoryReceiver()
    for name in ("zkfence-health", "zkfence-health-7", "zkfence-healthy", "zkfence.outbox"):
        store.claim(name, stamp(5))
    assert sorted(store.resources("zkfence")) == ["zkfence-healthy", "zkfence.outbox"]


def test_gateway_client_refuses_to_list():
    with open_receiver("http://127.0.0.1:1") as store, pytest.raises(ReceiverError, match="open the store itself"):
        list(store.resources())
