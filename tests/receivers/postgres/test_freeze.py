"""A database that is frozen with ``default_transaction_read_only`` rejects the receiver like any client."""

import contextlib

import pytest
import sqlalchemy
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from tests.tools.lossy_proxy import Proxy
from tests.tools.tiers import slow
from zkfence_receivers import Outbox, OutcomeUnknown, StoreFailed, Token, UnsafeStore

from .tools.bench import LOCK, Grant
from .tools.clients import add, done, each_client, entered, opened


class Freeze:
    """Freezes the sessions of one role, because the server is shared."""

    def __init__(self, bench):
        self._bench = bench
        bench.sql("CREATE ROLE {} SUPERUSER LOGIN PASSWORD 'worker'")
        self.dsn = f"{bench.server.dsn} user={bench.schema} password=worker"

    def begin(self, *, terminate=True):
        self._bench.sql("ALTER ROLE {} SET default_transaction_read_only = on")
        if terminate:
            self._bench.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = '{}'")

    def end(self):
        self._bench.sql("ALTER ROLE {} RESET default_transaction_read_only")


@pytest.fixture
def freeze(bench):
    return Freeze(bench)


async def job(bench, store, number):
    async with entered(store.transaction("job", Grant(number))) as connection:
        await add(bench, connection, number)


@each_client("conninfo", "pool")
async def test_freeze_rejects_changes_until_the_thaw(bench, freeze, kind):
    bench.open().claim("r", grant := Grant(7)).write(b"before")
    freeze.begin()
    async with opened(bench, kind, freeze.dsn, durability="asserted") as store:
        for change in store.check, lambda: store.claim("new", grant), lambda: job(bench, store, 1):
            with pytest.raises(UnsafeStore, match="frozen"):
                await done(change())
        with pytest.raises(StoreFailed, match="read-only"):
            await done(store.protect(bench.qualify("{}.rows"), resource="r"))
        assert (await done(store.mark("r"))).token == 7
        freeze.end()
        await job(bench, store, 2)
    assert bench.rows == [2]


@each_client("pool")
async def test_thaw_skips_frozen_connections_that_reach_the_pool_late(bench, freeze, kind):
    late = []

    def configure(connection):  # a frozen connection overtakes each replacement
        return pool.putconn(late.pop()) if late else None

    async def configure_async(connection):
        await done(configure(connection))

    make, hook = (ConnectionPool, configure) if "blocking" in kind else (AsyncConnectionPool, configure_async)
    pool = make(freeze.dsn, min_size=3, num_workers=1, configure=hook, open=False)
    freeze.begin()
    async with opened(bench, kind, pool=pool) as store:
        late += [await done(pool.getconn()) for _ in range(2)]
        freeze.end()
        await job(bench, store, 1)
    assert bench.rows == [1]


def test_freeze_stops_handles_and_maintenance(bench, freeze):
    store = bench.open(freeze.dsn)
    handle = store.claim("r", Grant(7))
    handle.write(b"before")
    store.claim("finished", Grant(1))
    store._raise_floor(LOCK, Token(5), all_upgraded=True)
    bench.sql("DROP TABLE {}.resets")
    freeze.begin()
    assert handle.read() == b"before"
    for change in (
        lambda: handle.write(b"after"),
        handle.delete,
        handle.transaction().__enter__,
        store.migrate,
        lambda: store._raise_floor(LOCK, Token(6), all_upgraded=True),
        lambda: list(store._retire(LOCK)),
        lambda: Outbox(store).relay([], print),
        store.check,
    ):
        with pytest.raises((UnsafeStore, StoreFailed), match="read-only"):
            change()
    assert (handle.read(), store._floors(), store.mark("finished").token) == (b"before", {LOCK: 5}, 1)


@each_client("conninfo")
@pytest.mark.parametrize("change", ["block", "write", slow("lost write")])
async def test_outcome_is_looked_up_during_freeze(bench, freeze, kind, change):
    with Proxy(bench.server.port) as proxy:
        async with opened(bench, kind, f"{freeze.dsn} port={proxy.port}") as store:
            handle = await done(store.claim("r", Grant(7)))
            freeze.begin(terminate=False)
            if change == "block":
                proxy.lose_reply("COMMIT\0")
                await job(bench, store, 1)
            elif change == "write":
                proxy.lose_reply("payload")
                await done(handle.write(b"payload"))
            else:
                proxy.lose_request("payload")
                with pytest.raises(OutcomeUnknown, match="read-only"):
                    await done(handle.write(b"payload"))
            assert await done(handle.read()) == (b"payload" if change == "write" else None)
    assert (proxy.lost, bench.rows) == (1, [1] if change == "block" else [])


def test_connection_that_begins_read_only_can_still_write(bench):
    with bench.server.connect() as connection:
        connection.read_only = True
        bench.open(connection).claim("r", Grant(7)).delete()


def test_orm_pool_recovers_after_thaw(bench, freeze):
    freeze.begin()
    url = f"postgresql+psycopg://{bench.schema}:worker@{bench.server.host}:{bench.server.port}/postgres"
    engine, store = sqlalchemy.create_engine(url), bench.open()
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)
        with pytest.raises(UnsafeStore), engine.connect() as session, store.transaction("r", Grant(1), session):
            pass
        freeze.end()
        with engine.connect() as session, store.transaction("r", Grant(2), session):
            session.exec_driver_sql(bench.qualify("INSERT INTO {}.rows VALUES (1)"))
    assert bench.rows == [1]
