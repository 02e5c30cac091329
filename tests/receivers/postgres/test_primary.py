"""Requests reach the primary or fail, when an address or a proxy leads to a standby."""

import asyncio
import contextlib

import psycopg
import pytest

from tests.tools.postgres_standby import PostgresStandby
from tests.tools.proxy import PlainLink, Proxy
from zkfence_receivers import UnsafeStore
from zkfence_receivers.testing import LocalPostgres

from .tools.bench import Bench, Grant
from .tools.clients import add, done, each_client, entered, opened, value_of
from .tools.guard import stamp
from .tools.pgpool import pgpool
from .tools.splitter import Splitter


@pytest.fixture(scope="module")
def servers():
    with LocalPostgres() as primary:
        rules = primary.folder / "data" / "pg_hba.conf"  # the splitter cannot authenticate
        rules.write_text(rules.read_text().replace("scram-sha-256", "trust"))
        primary.stop()
        primary.restart()
        with PostgresStandby(primary) as standby:
            yield primary, standby


@pytest.fixture
def bench(servers):
    with contextlib.closing(Bench(servers[0])) as bench:
        yield bench


@pytest.fixture
def standby(servers, bench):
    """A standby that has the schema and the value ``old``, and then stops replaying."""
    standby = servers[1]
    bench.open().claim("r", Grant(7)).write(b"old")
    standby.catch_up()
    with standby.connect(autocommit=True) as admin:
        admin.execute("SELECT pg_wal_replay_pause()")
        yield standby
        admin.execute("SELECT pg_wal_replay_resume()")


@pytest.mark.slow
@each_client("conninfo", "pool")
async def test_receiver_follows_address_from_standby_to_primary(bench, standby, kind):
    with Proxy(f"127.0.0.1:{standby.port}", PlainLink) as address:
        async with opened(bench, kind, bench.server.dsn_at(address.port)) as store:
            with pytest.raises(UnsafeStore, match="standby"):
                await done(store.claim("r", Grant(8)))
            assert (await done(store.mark("r"))).token == 7  # inspecting a standby is allowed
            address.target = f"127.0.0.1:{bench.server.port}"
            for token in range(8, 14):
                async with entered(store.transaction("r", Grant(token))) as connection:
                    await add(bench, connection, token)
    assert bench.rows == list(range(8, 14))


@pytest.mark.slow
@each_client("conninfo")
@pytest.mark.parametrize("obeys_hint", [True, False])
async def test_read_never_returns_value_of_standby(bench, standby, kind, obeys_hint):
    with Splitter(bench.server.port, standby.port, obeys_hint=obeys_hint) as proxy:
        async with opened(bench, kind, proxy.dsn) as store:
            handle = await done(store.claim("r", stamp(7)))
            await done(handle.write(b"new"))
            if obeys_hint:
                assert await done(handle.read()) == b"new"
            else:
                with pytest.raises(UnsafeStore, match="load balancing"):
                    await done(handle.read())


@pytest.mark.slow
@each_client("conninfo")
async def test_jobs_behind_pgpool_read_from_the_primary(bench, standby, kind, tmp_path_factory):
    """Pgpool-II misses a BEGIN that shares a query with another statement, and then reads from the standby."""
    directory = tmp_path_factory.mktemp("pgpool")  # short enough for a socket's path
    with pgpool(bench.server, standby, directory) as dsn:
        with psycopg.connect(dsn, autocommit=True) as plain:
            bench.sql("INSERT INTO {}.rows VALUES (0)")
            assert plain.execute(bench.qualify("SELECT n FROM {}.rows")).fetchall() == []
        async with opened(bench, kind, dsn) as store:
            for token in range(10, 40):
                async with entered(store.transaction("row", Grant(token))) as connection:
                    cursor = await done(connection.execute(bench.qualify("SELECT n FROM {}.rows"), prepare=False))
                    [number] = await done(cursor.fetchone())
                    await done(connection.execute(bench.qualify("UPDATE {}.rows SET n = %s"), [number + 1]))
            for token in range(10, 40):
                handle, data = await done(store.claim_and_read("r", Grant(token)))
                await done(handle.write(data + b"+"))
    assert bench.rows == [30]
    assert bench.sql("SELECT data FROM {}.data") == [(b"old" + b"+" * 30,)]


def test_health_check_detects_proxy_that_reads_from_standby(bench, standby):
    bench.open().check()
    splitter = Splitter(bench.server.port, standby.port, obeys_hint=True)
    with splitter as proxy, pytest.raises(UnsafeStore, match="Pgpool-II"):
        bench.open(proxy.dsn).check()


@pytest.mark.slow
def test_cancelled_block_spares_transaction_with_the_same_id_after_failover():
    current_id = "SELECT pg_current_xact_id()::text::bigint"

    async def cancel_block(bench, address, promoted, unrelated, stack):
        async with (
            opened(bench, "asyncio-conninfo", bench.server.dsn_at(address.port)) as store,
            store.transaction("r", Grant(7)) as connection,
        ):
            block_id = await value_of(connection, current_id)
            while (unrelated_id := unrelated.execute(current_id).fetchone()[0]) < block_id:
                unrelated.rollback()
            assert unrelated_id == block_id
            unrelated.execute("SELECT pg_advisory_xact_lock(1)")
            copy = stack.enter_context(unrelated.cursor().copy(bench.qualify("COPY {}.rows FROM STDIN")))
            stack.callback(copy.write_row, [1])
            address.target = f"127.0.0.1:{promoted.port}"
            bench.terminate_backend(connection)
            with pytest.raises(psycopg.OperationalError):
                await add(bench, connection, 2)
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

    config = {"autovacuum": "off"}  # it would use up transaction ids
    with (
        LocalPostgres(config=config) as old,
        contextlib.closing(Bench(old)) as bench,
        PostgresStandby(old, config=config) as promoted,
        Proxy(f"127.0.0.1:{old.port}", PlainLink) as address,
    ):
        promoted.promote()
        with promoted.connect() as unrelated:
            with contextlib.ExitStack() as stack, pytest.raises(asyncio.CancelledError):
                asyncio.run(cancel_block(bench, address, promoted, unrelated, stack))
            assert unrelated.execute(bench.qualify("SELECT n FROM {}.rows")).fetchall() == [(1,)]
