"""A loop that obeys `can_retry` never applies a job twice, wherever the job's connection is cut.

Each job has no id, and its only change adds 1 to a counter.
"""

import asyncio
import contextlib
import itertools
import uuid
from functools import partial
from pathlib import Path

import pytest
import redis.asyncio
import trustme
from redis.backoff import NoBackoff

from tests.tools.cutting_proxy import CuttingHttp, CuttingMySQL, CuttingPostgres, CuttingRedis
from tests.tools.gateway_server import LocalGateways
from tests.tools.tiers import slow
from zkfence import can_retry
from zkfence_receivers import HttpReceiver, OutcomeUnknown, RedisReceiver, aio
from zkfence_receivers.conformance import Grant
from zkfence_receivers.testing import LocalMariaDB

from ..mysql.tools.bench import mysqlclient
from ..orm.tools.databases import MariaDB, Postgres
from ..orm.tools.orms import Asyncio, Asyncpg, Core, Django, Mysqlclient, Psycopg2, SyncSession, name_of

ADD = "UPDATE things SET value = value + 1"
ORMS = [
    *((Postgres, orm) for orm in (SyncSession, Psycopg2, Asyncio, Asyncpg, Django)),
    *((MariaDB, orm) for orm in (Core, Mysqlclient, Django)),
]
ATTEMPTS = 5  # after an outage, each connection that the job uses can fail one attempt


def check_every_cut(proxy, job, count):
    """``job(grant)`` connects through ``proxy``, and ``count()`` does not."""
    grants = map(Grant, itertools.count(1))

    def run():
        for _ in range(ATTEMPTS):
            try:
                return job(next(grants))
            except Exception as error:
                proxy.restore()
                if not can_retry(error):
                    return error
        pytest.fail("the job did not recover")

    assert run() is None
    unknown = set()
    for outage, direction in itertools.product((False, True), ("request", "response")):
        for packet in itertools.count(1):
            before = count()
            proxy.cut_at(direction, packet, outage=outage)
            error = run()
            proxy.restore()
            assert run() is None  # this waits for a change in progress, and opens the connections again
            applied, where = count() - before - 1, f"{direction} {packet}, {outage=}"
            if error is None:
                assert applied == 1, where
            elif isinstance(error, OutcomeUnknown):
                assert applied in (0, 1), where
                assert can_retry(error, idempotent=True), where
                unknown.add(applied)
            else:
                raise AssertionError(f"the job gave up at {where}") from error
            if not proxy.was_cut:
                break
    assert unknown == {0, 1}  # the cuts have hit the change's request and its response


def add_in_block(store, grant):
    with store.transaction("r", grant) as connection:
        connection.cursor().execute(ADD)


def append_byte(store, grant):
    handle = store.claim("r", grant)
    handle.write((handle.read() or b"") + b"+")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def open_database(request, stack):
    def open_database(kind):
        db = stack.enter_context(contextlib.closing(kind(request.getfixturevalue(kind.server_fixture))))
        return db, stack.enter_context((CuttingPostgres if kind is Postgres else CuttingMySQL)(db.port))

    return open_database


def open_store(db, proxy, stack, runner=None):
    if isinstance(db, MariaDB):
        return db.open(db.url(proxy.port))
    dsn = f"{db.server.dsn_at(proxy.port)} options=-csearch_path={db.schema}"
    if runner is None:
        return super(Postgres, db).open(dsn)
    store = aio.PostgresReceiver(dsn, schema=db.schema)
    stack.callback(lambda: runner.run(store.aclose()))
    return store


@pytest.mark.parametrize("kind", [MariaDB, *slow(Postgres)])
def test_block(kind, open_database, stack):
    db, proxy = open_database(kind)
    store = open_store(db, proxy, stack)
    check_every_cut(proxy, partial(add_in_block, store), lambda: db.things[1])


@pytest.fixture(scope="module")
def server_with_tls():
    with trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.tempfile() as pem:
        Path(pem).chmod(0o644)  # the server runs as a different user
        with LocalMariaDB(config={"ssl_cert": pem, "ssl_key": pem}) as server:
            yield server


@pytest.mark.slow
@pytest.mark.parametrize("change", ["block", "write"])
def test_mysqlclient_with_tls(change, server_with_tls, stack):
    """mysqlclient then reports a lost connection as a TLS error."""
    db = stack.enter_context(contextlib.closing(MariaDB(server_with_tls)))
    proxy = stack.enter_context(CuttingMySQL(db.port))
    login = {"user": "root", "password": db.server.password, "database": db.database}
    store = db.open(lambda: mysqlclient(host="127.0.0.1", port=proxy.port, ssl_mode="REQUIRED", **login))
    if change == "block":
        check_every_cut(proxy, partial(add_in_block, store), lambda: db.things[1])
    else:
        check_every_cut(proxy, partial(append_byte, store), lambda: db.store.size("r"))


@pytest.mark.slow
def test_asyncio_block(open_database, stack):
    db, proxy = open_database(Postgres)
    runner = stack.enter_context(asyncio.Runner())
    store = open_store(db, proxy, stack, runner)

    async def job(grant):
        async with store.transaction("r", grant) as connection:
            await connection.execute(ADD)

    check_every_cut(proxy, lambda grant: runner.run(job(grant)), lambda: db.things[1])


@pytest.mark.slow
@pytest.mark.parametrize("setup", ORMS, ids=name_of)
def test_orm_block(setup, open_database, stack):
    db, proxy = open_database(setup[0])
    orm = stack.enter_context(contextlib.closing(setup[1](db, proxy.port)))
    is_async = isinstance(orm, Asyncio)
    store = open_store(db, proxy, stack, orm.runner if is_async else None)

    def job(grant):
        block = store.transaction("r", grant, orm.session)
        with orm._blocking(block) if is_async else block:
            orm.run(ADD)

    check_every_cut(proxy, job, lambda: db.things[1])


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["blocking", "asyncio"])
def test_redis_pipeline(interface, zkfence_redis, stack):
    proxy, resource = stack.enter_context(CuttingRedis(zkfence_redis.port)), uuid.uuid4().hex
    direct = stack.enter_context(zkfence_redis.client())
    key = RedisReceiver(direct).claim(resource, Grant(1)).key("count")
    if interface == "blocking":
        store = RedisReceiver(
            stack.enter_context(zkfence_redis.client(port=proxy.port, retry=redis.retry.Retry(NoBackoff(), 2)))
        )

        def job(grant):
            with store.claim(resource, grant).pipeline() as pipe:
                pipe.incr(key)
    else:
        runner = stack.enter_context(asyncio.Runner())
        client = redis.asyncio.Redis(host="127.0.0.1", port=proxy.port, retry=redis.asyncio.retry.Retry(NoBackoff(), 2))
        stack.callback(lambda: runner.run(client.aclose()))
        store = aio.RedisReceiver(client)

        async def increment(grant):
            async with (await store.claim(resource, grant)).pipeline() as pipe:
                pipe.incr(key)

        def job(grant):
            runner.run(increment(grant))

    check_every_cut(proxy, job, lambda: int(direct.get(key)))


@pytest.mark.slow
def test_write_through_the_gateway(stack):
    server = stack.enter_context(LocalGateways())
    proxy = stack.enter_context(CuttingHttp(server.port))
    direct = stack.enter_context(HttpReceiver(server.url("store")))
    store = stack.enter_context(HttpReceiver(f"http://127.0.0.1:{proxy.port}/store"))
    check_every_cut(proxy, partial(append_byte, store), lambda: direct.size("r"))
