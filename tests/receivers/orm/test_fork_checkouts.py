"""A child's block sends no byte on its parent's sockets, whatever the engine or the pool does at a checkout."""

import asyncio
import contextlib
import os
import random
import socket
import stat
import struct
import sys

import pytest
from django.db.backends.signals import connection_created
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import AssertionPool, NullPool, SingletonThreadPool, StaticPool, create_engine, event, exc
from sqlalchemy.orm import Session

from tests.tools.tiers import slow
from zkfence import can_retry
from zkfence_receivers import PostgresReceiver, aio

from .test_forks import in_child, refused, use_new_loop
from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import Asyncio, Asyncpg, Core, Django, Mysqlclient, Psycopg2, SyncSession, name_of

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes that a socket has sent"),
]

BYTES_SENT = struct.Struct("200xQ")  # tcpi_bytes_sent in struct tcp_info
OPTIONS = {
    "pre-ping": {"pool_pre_ping": True},
    "recycle": {"pool_recycle": 0},
    "last in, first out": {"pool_use_lifo": True},
}
LISTENERS = ("checkout", "engine_connect", "begin", "after_begin")
FEATURES = (*OPTIONS, "isolation level", *LISTENERS)

on_postgres = pytest.mark.parametrize("setup", [(Postgres, SyncSession)], indirect=True)


def bytes_sent(port):
    """Return how many bytes all processes have sent on each of this process's connections to the port."""
    counts = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with contextlib.suppress(OSError):  # closed meanwhile, or not connected
            if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                with socket.socket(fileno=os.dup(descriptor)) as copy:
                    if copy.family == socket.AF_INET and copy.getpeername()[1] == port:
                        info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_SENT.size)
                        [counts[descriptor]] = BYTES_SENT.unpack(info)
    return counts


def in_silent_child(db, function, what=""):
    before = bytes_sent(db.port)
    assert any(before.values())
    in_child(function)
    assert bytes_sent(db.port) == before, what


def check_refused(job):
    for _ in range(3):
        with refused() as caught, job({"r": Grant(8)}):
            pytest.fail("the block must not run")
        assert not can_retry(caught.value)


def add_listeners(orm, features):
    def on_checkout(connection, *_):
        connection.cursor().execute("SELECT 1")
        connection.rollback()

    def use_socket(connection):
        on_checkout(connection.connection.dbapi_connection)

    engine = getattr(orm.engine, "sync_engine", orm.engine)
    if "isolation level" in features:
        engine.update_execution_options(isolation_level="SERIALIZABLE")
    if "checkout" in features:
        event.listen(engine, "checkout", on_checkout)
    for name in {"engine_connect", "begin"} & set(features):
        event.listen(engine, name, use_socket)
    if "after_begin" in features and isinstance(orm, SyncSession):
        session = getattr(orm.session, "sync_session", orm.session)
        event.listen(session, "after_begin", lambda *found: found[2].exec_driver_sql("SELECT 1"))


def check_engine(db, kind, features, idle, is_held):
    """Fork with ``idle`` connections in the pool. If ``is_held``, the session has another one."""

    def fill_pool(session):
        engine = getattr(orm.engine, "sync_engine", orm.engine)
        for connection in [engine.connect() for _ in range(idle)]:
            connection.close()

    def child():
        use_new_loop(orm)
        check_refused(orm.job)

    options = {"pool_size": 4}
    for name in OPTIONS.keys() & set(features):
        options |= OPTIONS[name]
    with contextlib.closing(kind(db, engine_options=options)) as orm:
        add_listeners(orm, features)
        if is_held:
            orm.run("SELECT 1")
        orm.call(fill_pool)
        in_silent_child(db, child, f"{features}, {idle} idle, held: {is_held}")
        assert orm.run("SELECT 1000") == [(1000,)]


@on_postgres
def test_pre_ping_is_not_sent_on_an_inherited_connection(db):
    check_engine(db, SyncSession, ["pre-ping", "after_begin"], idle=2, is_held=False)


@pytest.mark.parametrize(
    "setup",
    slow(
        *((Postgres, kind) for kind in (Core, SyncSession, Psycopg2, Asyncio, Asyncpg)),
        *((MariaDB, kind) for kind in (Core, SyncSession, Mysqlclient)),
    ),
    ids=name_of,
    indirect=True,
)
def test_no_option_or_listener_uses_an_inherited_connection(db, setup):
    chance = random.Random(name_of(setup))
    for feature in FEATURES:
        check_engine(db, setup[1], [feature], idle=1, is_held=False)
    for _ in range(8):
        is_held = chance.random() < 0.4
        idle = chance.randint(0 if is_held else 1, 3)
        check_engine(db, setup[1], chance.sample(FEATURES, chance.randint(2, 6)), idle, is_held)


@pytest.fixture
def open_engine(db, stack):
    def open_engine(**options):
        engine = create_engine(db.engine_url("psycopg", None), **options)
        stack.callback(engine.dispose)
        engine.connect().close()
        return engine

    return open_engine


def job_on(db, session):
    return lambda grants: db.store.transaction(grants, session=session)


def run_job(db, engine, token):
    with Session(engine) as session, job_on(db, session)({"r": Grant(token)}):
        session.connection().exec_driver_sql(f"INSERT INTO things (id, value) VALUES ({token}, 0)")


@on_postgres
@pytest.mark.slow
@pytest.mark.parametrize("kind", [StaticPool, SingletonThreadPool, AssertionPool])
def test_other_pools_are_tested_before_the_checkout(db, open_engine, kind):
    engine = open_engine(poolclass=kind, pool_pre_ping=True)
    in_silent_child(db, lambda: check_refused(job_on(db, Session(engine))))
    run_job(db, engine, 9)


@on_postgres
@pytest.mark.slow
def test_session_that_is_bound_to_an_inherited_connection_is_refused(db, open_engine):
    with open_engine().connect() as connection:
        event.listen(session := Session(connection), "after_begin", lambda *_: connection.exec_driver_sql("SELECT 1"))
        in_silent_child(db, lambda: check_refused(job_on(db, session)))


@on_postgres
@pytest.mark.slow
def test_connection_that_returns_to_the_pool_after_the_first_block_is_refused(db, open_engine):
    def child():
        run_job(db, engine, 7)
        lent.close()
        check_refused(job_on(db, Session(engine)))

    engine = open_engine(pool_pre_ping=True, pool_use_lifo=True, pool_reset_on_return=None)
    with engine.connect() as lent:
        in_silent_child(db, child)


@on_postgres
@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"poolclass": NullPool}])
def test_refused_session_does_not_affect_the_childs_own_connections(db, open_engine, options):
    def child():
        if not options:
            engine.dispose(close=False)
        with refused(), job_on(db, session)({"r": Grant(7)}):
            pytest.fail("the block must not run")
        for token in 8, 9:
            run_job(db, engine, token)

    engine = open_engine(pool_pre_ping=True, **options)
    with Session(engine) as session:
        session.connection()
        in_silent_child(db, child)
    assert set(db.things) == {1, 8, 9}


@on_postgres
@pytest.mark.slow
def test_engine_that_compares_process_ids_works_once_the_child_has_replaced_its_pool(db, open_engine):
    def remember(connection, record):
        record.info["process"] = os.getpid()

    def compare(connection, record, proxy):
        if record.info["process"] != os.getpid():
            record.dbapi_connection = proxy.dbapi_connection = None
            raise exc.DisconnectionError

    def child():
        check_refused(job_on(db, Session(engine)))
        engine.dispose(close=False)
        run_job(db, engine, 8)

    engine = open_engine(pool_events=[(remember, "connect"), (compare, "checkout")])
    in_silent_child(db, child)
    run_job(db, engine, 9)
    assert set(db.things) == {1, 8, 9}


@pytest.mark.parametrize("setup", slow((Postgres, Django)), indirect=True)
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("pool", [False, {"min_size": 1}, {"min_size": 3}])
def test_djangos_health_check_and_signal_use_no_inherited_connection(db, open_orm, stack, pool, is_held):
    def on_connection(connection, **_):
        connection.connection.execute("SELECT 1")

    connection_created.connect(on_connection)
    stack.callback(connection_created.disconnect, on_connection)
    orm = open_orm(OPTIONS=db.django_settings(None)["OPTIONS"] | {"pool": pool}, CONN_HEALTH_CHECKS=True)
    stack.callback(orm.session.close_pool)
    if pool:
        orm.session.pool.open(wait=True)
    if is_held or not pool:
        orm.run("SELECT 1")
    in_silent_child(db, lambda: check_refused(orm.job))
    with orm.job({"r": Grant(9)}):
        orm.add(2)


@on_postgres
@pytest.mark.slow
def test_receiver_does_not_run_its_pools_check_on_an_inherited_connection(db):
    with ConnectionPool(db.server.dsn, min_size=2, check=ConnectionPool.check_connection, open=False) as pool:
        pool.wait()
        store = PostgresReceiver(pool, schema=db.schema)
        in_silent_child(db, lambda: check_refused(store.transaction))
        store.claim("r", Grant(9))


@on_postgres
@pytest.mark.slow
def test_asyncio_receiver_does_not_run_its_pools_check_on_an_inherited_connection(db):
    async def child(pool):
        with refused():
            await aio.PostgresReceiver(pool, schema=db.schema).claim("r", Grant(8))

    async def main():
        check = AsyncConnectionPool.check_connection
        async with AsyncConnectionPool(db.server.dsn, min_size=2, check=check, open=False) as pool:
            await pool.wait()
            in_silent_child(db, lambda: asyncio.run(child(pool)))
            await aio.PostgresReceiver(pool, schema=db.schema).claim("r", Grant(9))

    asyncio.run(main())
