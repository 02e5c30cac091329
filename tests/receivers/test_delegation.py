"""Processes that share a token through delegates, stamps or endpoint calls never lose each other's changes."""

import asyncio
import copy
import io
import pickle
from concurrent.futures import InterpreterPoolExecutor, ProcessPoolExecutor
from multiprocessing import get_context

import pytest
from obstore.store import AzureStore

import zkfence
from zkfence.testing import LocalRedis, MemoryZooKeeper
from zkfence_receivers import (
    AlreadyApplied,
    FileReceiver,
    HttpReceiver,
    InvalidStamp,
    MemoryReceiver,
    MySQLReceiver,
    ObjectStoreReceiver,
    Outbox,
    OutOfOrder,
    PostgresReceiver,
    ReadOnlyStamp,
    Receiver,
    ReceiverError,
    RedisReceiver,
    SqliteReceiver,
    StaleToken,
    Stamp,
    StoreFailed,
    aio,
)
from zkfence_receivers.endpoints import caller


@pytest.fixture(scope="module")
def zk():
    with MemoryZooKeeper() as server, zkfence.connect(server.hosts, session_timeout=30) as client:
        yield client


@pytest.fixture
def grant(zk):
    with zkfence.FencedLock(zk, "job") as grant:
        yield grant


@pytest.fixture(scope="module")
def server():
    with LocalRedis() as server:
        yield server


@pytest.fixture
def redis_store(server):
    with server.client() as client, RedisReceiver(client) as store:
        client.flushall()
        yield store


@pytest.fixture
def database(tmp_path):
    with SqliteReceiver(tmp_path / "store.db") as store:
        yield store


@pytest.fixture(params=["grant", "foreign"])
def calls(request, grant):
    """Return the stamp headers of three consecutive endpoint calls."""
    return [(grant.stamp("r") if request.param == "grant" else Stamp(7, op=op)).to_headers() for op in (1, 2, 3)]


def increment(handle):
    with handle.pipeline() as pipe:
        pipe.incr(handle.key("count"))
    return pipe.results[0]


def insert(handle, *, fail=False):
    with handle.transaction() as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS lines (line)")
        row = connection.execute("INSERT INTO lines VALUES ('')").lastrowid
        if fail:
            raise TimeoutError
    return row


def write_part(root, delegate, name):
    with FileReceiver(root) as store:
        store.claim_folder("r", delegate).write(name, b"rows")


@pytest.mark.slow
def test_pool_tasks_and_holder_write_concurrently_until_superseded(zk, grant, tmp_path):
    delegate = grant.delegate()
    with FileReceiver(tmp_path) as store, ProcessPoolExecutor(2, get_context("spawn")) as pool:
        folder = store.claim_folder("r", grant)
        tasks = [pool.submit(write_part, tmp_path, delegate, f"task-{number}") for number in range(8)]
        for number, task in enumerate(tasks):
            folder.write(f"holder-{number}", b"rows")
            task.result()
        grant.release()
        with zkfence.FencedLock(zk, "job") as successor:
            folder = store.claim_folder("r", successor)
            assert isinstance(pool.submit(write_part, tmp_path, delegate, "late").exception(), StaleToken)
            assert len(folder.names()) == 16


def test_identical_changes_by_delegates_and_holder_are_all_applied(grant, redis_store):
    delegate = Stamp.from_json(grant.delegate().to_json())
    handles = [redis_store.claim("r", each) for each in (delegate, grant, delegate)]
    assert [increment(handle) for handle in handles * 2] == [1, 2, 3, 4, 5, 6]


def test_delegate_of_downgraded_grant_is_read_only(grant):
    with grant.downgrade() as reader:
        with pytest.raises(zkfence.GrantReleased):
            grant.delegate()
        handle = MemoryReceiver().claim("r", reader.delegate())
        assert handle.read() is None
        with pytest.raises(ReadOnlyStamp):
            handle.write(b"")


def test_pickling_error_suggests_delegate(grant, database, redis_store, tmp_path):
    with FileReceiver(tmp_path / "files") as files:
        stores = [database, redis_store, files, MemoryReceiver()]
        handles = [each.claim("r", grant) for each in stores]
        handles += files.claim_folder("f", grant), files.claim_dataset("d", grant)
        handles += [asyncio.run(aio.in_threads(files).claim("r", grant))]
        for value in (grant, grant.stamps("r"), *handles):
            with pytest.raises(TypeError, match=r"^a (grant|handle) cannot be pickled.*grant\.delegate\(\)"):
                pickle.dumps(value)
        stores += PostgresReceiver("host=127.0.0.1"), aio.PostgresReceiver("host=127.0.0.1")
        stores += MySQLReceiver("mysql://127.0.0.1/shop"), HttpReceiver("http://127.0.0.1", key=32 * "k")
        for value in (*stores, aio.in_threads(files), Outbox(database)):
            with pytest.raises(TypeError, match="initializer="):
                pickle.dumps(value)
        for value in (*stores, *handles):
            assert (type(copy.copy(value)), vars(copy.copy(value))) == (type(value), vars(value))


class Custom(Receiver):
    perform = mark = None


def test_receivers_that_their_pickler_can_handle_are_not_refused():
    azure = AzureStore("shop", account_name="test", account_key="YQ==", endpoint="http://127.0.0.1:1")
    assert type(pickle.loads(pickle.dumps(ObjectStoreReceiver(azure)))) is ObjectStoreReceiver
    custom = Custom()
    custom.codec, pickler = pickle, pickle.Pickler(buffer := io.BytesIO())
    pickler.dispatch_table = {type(pickle): lambda module: (__import__, (module.__name__,))}  # as in cloudpickle
    pickler.dump(custom)
    assert pickle.loads(buffer.getvalue()).codec is pickle


def test_unnumbered_pipeline_cannot_be_resent(redis_store):
    handle = redis_store.claim("r", Stamp(7))
    with handle.pipeline() as pipe:
        pipe.incr(handle.key("count"))
    with pytest.raises(ReceiverError, match="applied twice"):
        pipe.resend()
    assert increment(handle) == 2


def test_holder_can_write_after_task_claims_with_stamp(grant, redis_store):
    holder, task = redis_store.claim("r", grant), redis_store.claim("r", grant.stamp("r"))
    assert [increment(task), increment(holder)] == [1, 2]
    with pytest.raises(OutOfOrder):
        increment(task)


def test_tasks_sharing_stamp_are_not_treated_as_duplicates(grant, redis_store, database):
    stamp = grant.stamp("r")
    for store, change in ((redis_store, increment), (database, insert)):
        first, second = store.claim("r", stamp), store.claim("r", stamp)
        change(first)
        with pytest.raises(OutOfOrder, match="delegate"):
            change(second)


def test_write_fails_when_stamp_runs_out_of_op_numbers(grant, monkeypatch):
    monkeypatch.setattr("zkfence_receivers.words._numbering.RANGE", 2)
    store = MemoryReceiver()
    task = store.claim("r", grant.stamp("r"))
    task.write(b"last")
    with pytest.raises(InvalidStamp, match="delegate"):
        task.write(b"too many")
    assert store.claim("r", grant).read() == b"last"


def test_endpoint_serves_next_call_after_transaction_retry(calls, database):
    for row, headers in enumerate(calls, 1):
        handle = database.claim("r", caller(headers))
        with pytest.raises(TimeoutError):
            insert(handle, fail=True)
        assert insert(handle) == row


def test_concurrent_duplicate_calls_commit_once_despite_retry(calls, database):
    first, second = (database.claim("r", caller(calls[0])) for _ in range(2))
    with pytest.raises(TimeoutError):
        insert(first, fail=True)
    insert(second)
    with pytest.raises((AlreadyApplied, OutOfOrder)):
        insert(first)


def test_endpoint_call_with_multiple_changes_is_applied_once(calls, redis_store):
    def serve(headers):
        claimant = caller(headers)
        return [increment(redis_store.claim("r", claimant)) for _ in range(2)]

    for headers, counts in zip(calls, ([1, 2], [3, 4], [5, 6]), strict=True):
        assert serve(headers) == counts
        with pytest.raises(ReceiverError):
            serve(headers)


def test_async_endpoint_can_retry_and_apply_multiple_changes(calls):
    class Failing(MemoryReceiver):
        def perform(self, request):
            if request.payload == b"fails":
                raise StoreFailed("r", "full")
            return super().perform(request)

    async def serve(store):
        for headers in calls:
            handle = await store.claim("r", caller(headers))
            with pytest.raises(StoreFailed):
                await handle.write(b"fails")
            await handle.write(b"one")
            await handle.write(b"two")
            assert await handle.read() == b"two"

    asyncio.run(serve(aio.in_threads(Failing())))


@pytest.mark.slow
def test_subinterpreter_is_advised_to_use_a_delegate_and_can(grant, tmp_path):
    with InterpreterPoolExecutor(1) as pool:
        for call in "zkfence.connect('127.0.0.1:1')", "zkfence.etcd.EtcdClient('http://127.0.0.1:1')":
            with pytest.raises(RuntimeError, match=r"grant\.delegate\(\)"):
                pool.submit(exec, f"import zkfence, zkfence.etcd; {call}", {}).result()
        task = "import zkfence_receivers as r\nwith r.FileReceiver(path) as store: store.claim('r', stamp).write(b'1')"
        pool.submit(exec, task, {"path": str(tmp_path), "stamp": grant.delegate()}).result()
    assert (tmp_path / "r").read_bytes() == b"1"
