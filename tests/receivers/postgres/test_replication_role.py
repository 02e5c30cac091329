"""``session_replication_role = replica`` cannot silently disable floors and protected tables."""

import contextlib

import pytest
import sqlalchemy

from zkfence_receivers import StaleToken, Token, TransactionEnded, UnsafeStore

from .tools.bench import LOCK, Grant
from .tools.clients import add, done, each_client, entered, opened, value_of

REPLICA = "SET session_replication_role = replica"


def replica_dsn(bench):
    return f"{bench.server.dsn} options=-csession_replication_role=replica"


def raise_floor(bench):
    bench.open()._raise_floor(LOCK, Token(5), all_upgraded=True)


def protect(bench):
    bench.open().protect(bench.qualify("{}.rows"), resource="r")


@each_client("conninfo")
async def test_setting_ends_with_the_block(bench, kind):
    raise_floor(bench)
    bench.sql("CREATE ROLE {}")
    pids, grant = set(), Grant(7)
    async with opened(bench, kind) as store:
        for rest, fails in ("", False), ("", True), ("; COMMIT", False), ("; COMMIT", True), ("; SET ROLE {}", False):
            with contextlib.suppress(KeyError, TransactionEnded):
                async with entered(store.transaction("import", grant)) as connection:
                    pids.add(connection.info.backend_pid)
                    await done(connection.execute(bench.qualify(REPLICA + rest)))
                    if fails:
                        raise KeyError
            with pytest.raises(StaleToken):
                await done(store.claim("retired", Grant(1)))
    assert len(pids) == 1


@each_client("conninfo", "pool", "connection")
@pytest.mark.parametrize("use_triggers", [raise_floor, protect])
async def test_session_works_only_until_triggers_are_needed(bench, kind, use_triggers):
    async def job(block):
        async with entered(block) as connection:
            await add(bench, connection, 1)

    bench.sql("INSERT INTO {}.floors VALUES ('', 0)")  # as earlier versions did in every store
    async with opened(bench, kind, replica_dsn(bench), durability="asserted") as store:
        await done(store.check())
        await job(store.transaction("first", Grant(1)))
        handle = await done(store.claim("r", Grant(7)))
        await done(handle.write(b"before"))
        use_triggers(bench)
        for change in (
            lambda: handle.write(b"after"),
            store.check,
            lambda: store.claim("retired", Grant(1)),
            lambda: job(store.transaction("retired", Grant(1))),
            lambda: job(store.transaction("retired", Grant(1), isolation_level="REPEATABLE READ")),
            lambda: job(handle.transaction()),
        ):
            with pytest.raises(UnsafeStore, match="session_replication_role"):
                await done(change())
        assert (await done(handle.read()), await done(store.mark("retired"))) == (b"before", None)
    assert bench.rows == [1]


@each_client("conninfo")
async def test_unprivileged_role_keeps_its_connection(bench, kind):
    bench.sql("""CREATE ROLE {} LOGIN PASSWORD 'worker'; ALTER ROLE {} SET session_replication_role = replica;
        GRANT USAGE ON SCHEMA {} TO {}; GRANT ALL ON ALL TABLES IN SCHEMA {} TO {}""")
    pids = set()
    async with opened(bench, kind, f"{bench.server.dsn} user={bench.schema} password=worker") as store:
        for token in 1, 2:
            async with entered(store.transaction("r", Grant(token))) as connection:
                pids.add(await value_of(connection, "SELECT pg_backend_pid()"))
    assert len(pids) == 1


def test_orm_connection_is_rejected(bench):
    raise_floor(bench)
    engine = sqlalchemy.create_engine("postgresql+psycopg://", creator=bench.server.connect)
    with contextlib.ExitStack() as stack:
        stack.callback(engine.dispose)
        session = stack.enter_context(engine.connect())
        session.exec_driver_sql(REPLICA)
        with pytest.raises(UnsafeStore, match="replica"), bench.open().transaction("retired", Grant(1), session):
            pass


def test_first_retirement_is_rejected(bench):
    with pytest.raises(UnsafeStore, match="session_replication_role"):
        bench.open(replica_dsn(bench))._raise_floor(LOCK, Token(5), all_upgraded=True)
