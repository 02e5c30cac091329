"""Blocks work on PostgreSQL connections that a tracer instruments, or wraps in a proxy."""

# the exception is raised when the block exits

import asyncio
import importlib

import psycopg
import psycopg2
import pytest
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from zkfence_receivers import Outbox, StaleToken, aio

from .test_postgres_drivers import add_entry
from .tools.databases import Grant, Postgres
from .tools.orms import Asyncio, Asyncpg, Django, DjangoPsycopg2, Psycopg2, SyncSession, name_of

pytestmark = pytest.mark.slow


@pytest.fixture
def setup():
    return (Postgres, SyncSession)


@pytest.fixture(params=["OpenTelemetry", "proxy"])
def tracer(request, db, stack, monkeypatch):
    if request.param == "OpenTelemetry":
        for name in ("Psycopg", "Psycopg2", "AsyncPG"):
            module = importlib.import_module(f"opentelemetry.instrumentation.{name.lower()}")
            instrumentor = getattr(module, f"{name}Instrumentor")()
            # Uninstrumenting binds the class methods to their base class, so restore the originals as well.
            for kind in (psycopg.Connection, psycopg.AsyncConnection):
                monkeypatch.setattr(kind, "connect", vars(kind)["connect"])
            instrumentor.instrument(skip_dep_check=True, enable_commenter=True)
            stack.callback(instrumentor.uninstrument)
        return
    from wrapt import ObjectProxy

    def wrapped(connect):
        return lambda *arguments, **options: ObjectProxy(connect(*arguments, **options))

    async def connect_async(*arguments, connect=psycopg.AsyncConnection.connect, **options):
        return ObjectProxy(await connect(*arguments, **options))

    for owner in (psycopg, psycopg.Connection, psycopg2):
        monkeypatch.setattr(owner, "connect", wrapped(owner.connect))
    monkeypatch.setattr(psycopg.AsyncConnection, "connect", connect_async)
    # Tracers that wrap psycopg2 also unwrap the argument of this C function.
    register = psycopg2.extensions.register_type
    monkeypatch.setattr(
        psycopg2.extensions,
        "register_type",
        lambda caster, scope=None: register(caster, getattr(scope, "__wrapped__", scope)),
    )
    monkeypatch.setattr(psycopg2._json, "register_type", psycopg2.extensions.register_type)


@pytest.mark.parametrize(
    "setup",
    [(Postgres, orm) for orm in (SyncSession, Asyncio, Django, Asyncpg, Psycopg2, DjangoPsycopg2)],
    ids=name_of,
)
def test_orm_block_commits_and_resolves_a_lost_response(db, tracer, proxy, open_orm):
    orm = open_orm(proxy.port)
    with orm.job({"r": Grant(7)}):
        orm.add(2)
        add_entry(db, orm)
        proxy.lose_reply(db.commit)
    with pytest.raises(StaleToken), orm.job({"r": Grant(6)}):
        pytest.fail("the block must not run")
    assert (proxy.lost, set(db.things), db.sql("SELECT body FROM outbox")) == (1, {1, 2}, [(b"mail",)])


@pytest.mark.parametrize("source", ["string", "pool", "connection"])
def test_receivers_own_block_commits(db, tracer, stack, source):
    dsn = db.server.dsn
    sources = {"pool": lambda: ConnectionPool(dsn, min_size=1, open=True), "connection": lambda: psycopg.connect(dsn)}
    database = dsn
    if source in sources:
        stack.callback((database := sources[source]()).close)
    store = stack.enter_context(type(db.store)(database, schema=db.schema))
    for token in (7, 8):
        with store.transaction("r", Grant(token)) as connection:
            connection.execute(db.qualify("UPDATE {}.things SET value = value + 1"))
            Outbox(store).add(connection, "r", b"mail")
    with pytest.raises(StaleToken):
        store.claim("r", Grant(7))
    assert (db.things, db.sql("SELECT count(*) FROM outbox")) == ({1: 2}, [(2,)])


@pytest.mark.parametrize("source", ["string", "pool"])
def test_asyncio_receivers_own_block_commits(db, tracer, source):
    async def work():
        async with (
            AsyncConnectionPool(db.server.dsn, min_size=1, open=False) as pool,
            aio.PostgresReceiver(pool if source == "pool" else db.server.dsn, schema=db.schema) as store,
        ):
            for token in (7, 8):
                async with store.transaction("r", Grant(token)) as connection:
                    await connection.execute(db.qualify("UPDATE {}.things SET value = value + 1"))
                    await Outbox(store).add(connection, "r", b"mail")

    asyncio.run(work())
    assert (db.things, db.sql("SELECT count(*) FROM outbox")) == ({1: 2}, [(2,)])
