"""FastAPI may enter a dependency's block in one pool thread, and leave it in another."""

import asyncio
import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
import redis

from tests.tools.tiers import slow
from tests.tools.waiting import eventually
from zkfence_receivers import MemoryReceiver, RedisReceiver, SqliteReceiver, TurnHeld, aio
from zkfence_receivers.conformance import Grant

from .orm.tools.databases import MariaDB, Postgres


@pytest.fixture(params=[Postgres, *slow(MariaDB)])
def db(request):
    with contextlib.closing(request.param(request.getfixturevalue(request.param.server_fixture))) as database:
        yield database


@pytest.mark.parametrize("error", [None, KeyError("the request failed")], ids=["commit", "rollback"])
def test_block_that_ends_in_another_thread_reports_its_outcome_and_frees_its_grants(db, error):
    grants = {"a": Grant(7), "b": Grant(7)}
    with ThreadPoolExecutor(1) as pool:
        block = db.store.transaction(grants)
        connection = pool.submit(copy_context().run, block.__enter__).result()
        connection.cursor().execute("INSERT INTO things (id, value) VALUES (77, 0)")
        assert not copy_context().run(block.__exit__, error and type(error), error, None)
        assert len(db.sql("SELECT id FROM things WHERE id = 77")) == (error is None)
        with db.store.transaction(grants):
            pass
        pool.submit(db.store.claim, "a", grants["a"]).result()


def wait_until_queued(request, grant, resource):
    """Wait until another thread's request has the request lock, or has wrongly finished."""
    turn = grant.stamps(resource)._turn
    eventually(lambda: request.done() or not turn.acquire(blocking=False) or turn.release(), "the request waits")


# These tests send the other request to another store, because the database would make it wait for the mark's row.


def test_write_of_another_thread_waits_for_the_block(db):
    grant = Grant(7)
    handle = MemoryReceiver().claim("a", grant)
    with ThreadPoolExecutor(1) as pool:
        with db.store.transaction("a", grant):
            writing = pool.submit(handle.write, b"later")
            wait_until_queued(writing, grant, "a")
            with pytest.raises(TurnHeld):
                handle.write(b"nested")
            assert handle.read() is None
        writing.result()
    assert handle.read() == b"later"


def test_block_of_another_thread_waits_for_the_block(db, tmp_path):
    grant = Grant(7)

    def run_block():
        with other.transaction("a", grant):
            pass

    with SqliteReceiver(tmp_path / "other.db") as other, ThreadPoolExecutor(1) as pool:
        with db.store.transaction("a", grant):
            running = pool.submit(run_block)
            with pytest.raises(TimeoutError):
                running.result(0.2)
        running.result()


def test_task_waits_for_a_threads_block_without_blocking_the_loop(db):
    grant = Grant(7)

    async def main():
        handle = await aio.in_threads(MemoryReceiver()).claim("a", grant)
        with contextlib.ExitStack() as stack:
            await asyncio.to_thread(stack.enter_context, db.store.transaction("a", grant))
            writing = asyncio.create_task(handle.write(b"later"))
            await asyncio.wait([writing], timeout=0.05)
            assert await handle.read() is None
        await writing
        assert await handle.read() == b"later"

    asyncio.run(main())


def test_thread_that_continues_a_block_can_take_a_stamp(db):
    grant = Grant(7)
    with ThreadPoolExecutor(1) as pool, db.store.transaction("a", grant):
        assert pool.submit(grant.stamps("a").take).result(60).token == 7


def test_redis_change_that_waits_for_a_block_leaves_its_later_resources_free(db, zkfence_redis, tmp_path):
    grant = Grant(7)
    with redis.Redis.from_url(zkfence_redis.url) as client, ThreadPoolExecutor(2) as pool:
        store = RedisReceiver(client, prefix=tmp_path.name)
        a, b = store.claim("a", grant), store.claim("b", grant)
        with db.store.transaction("a", grant):
            waiting = pool.submit(a.run_script, "return 1", also=[b])
            wait_until_queued(waiting, grant, "a")
            pool.submit(b.write, b"part of the block's work").result(60)
        assert waiting.result() == 1


GREENLETS = """
import sys, threading, time
from zkfence_receivers import MemoryReceiver, PostgresReceiver, TurnHeld
from zkfence_receivers.conformance import Grant
exec(sys.argv[1])

grant = Grant(7)
handle = MemoryReceiver().claim("a", grant)
with PostgresReceiver(sys.argv[2], schema=sys.argv[3]) as store:
    block = store.transaction("a", grant)
    block.__enter__()
    try:
        handle.write(b"nested")
    except TurnHeld:
        print("TurnHeld")
    writer = threading.Thread(target=handle.write, args=[b"later"])
    writer.start()
    time.sleep(0.01)  # lets the writer's greenlet run until it waits
    print(handle.read())
    threading.Thread(target=block.__exit__, args=[None] * 3).start()
    writer.join()
    print(handle.read())
"""


@pytest.mark.slow
@pytest.mark.parametrize("db", [Postgres], indirect=True)
@pytest.mark.parametrize(
    "patch",
    ["from gevent import monkey; monkey.patch_all()", "import eventlet; eventlet.monkey_patch()"],
    ids=["gevent", "eventlet"],
)
def test_greenlet_waits_for_a_block_that_ends_in_another_greenlet(db, patch):
    command = [sys.executable, "-c", GREENLETS, patch, db.server.dsn, db.schema]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert ran.stdout.split() == ["TurnHeld", "None", "b'later'"], ran.stderr
