"""``Outbox.add`` reports a database failure as a zkfence error, on every driver."""

# ruff: noqa: PT012  # the exception is raised inside the block

import asyncio
import inspect

import pytest

from zkfence_receivers import Outbox, SqliteReceiver, StaleToken, StoreFailed, TransactionEnded, aio

from .tools.databases import Grant, Postgres
from .tools.orms import Core, SyncSession, only


def add(db, orm):
    added = Outbox(db.store).add(orm.session, "r", b"mail")
    if inspect.isawaitable(added):
        orm.runner.run(added)


@pytest.mark.parametrize("replaced", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_lost_connection_fails_the_block_and_the_session_recovers(db, orm, replaced):
    with pytest.raises(StaleToken if replaced else StoreFailed), orm.block(orm.claim()):
        orm.kill_connection()
        if replaced:
            db.take_over()
        add(db, orm)
    with orm.block(orm.claim(9)):
        add(db, orm)
    assert list(db.sql(f"SELECT count(*) FROM {db.outbox}")) == [(1,)]


@pytest.mark.slow
def test_entry_after_rollback_statement_is_rejected(db, orm):
    with pytest.raises(Exception, match=r"rolled back|not in a transaction") as caught, orm.block(orm.claim()):
        orm.run("ROLLBACK")
        add(db, orm)
    assert isinstance(caught.value, TransactionEnded) or not isinstance(db, Postgres)
    assert not db.sql(f"SELECT 1 FROM {db.outbox}")


@pytest.mark.slow
@only(Core)
def test_lost_connection_of_the_receiver_is_wrapped(db):
    with pytest.raises(StoreFailed), db.store.transaction("r", Grant(7)) as connection:
        cursor = connection.cursor()
        cursor.execute(db.connection_id)
        db.kill(cursor.fetchone()[0])
        Outbox(db.store).add(connection, "r", b"mail")


@pytest.mark.slow
@only(SyncSession, on=Postgres)
def test_rejected_insert_of_asyncio_receiver_is_wrapped(db):
    async def work():
        async with (
            aio.PostgresReceiver(db.server.dsn, schema=db.schema) as store,
            store.transaction("r", Grant(7)) as connection,
        ):
            await Outbox(store).add(connection, "r", b"mail")

    db.sql("ALTER TABLE outbox ADD CHECK (false)")
    with pytest.raises(StoreFailed):
        asyncio.run(work())


def test_rejected_insert_in_sqlite_is_wrapped(tmp_path):
    with SqliteReceiver(tmp_path / "store.db") as store:  # noqa: SIM117
        with pytest.raises(StoreFailed, match="TOOBIG"), store.transaction("r", Grant(7)) as connection:
            connection.setlimit(0, 10_000)  # SQLITE_LIMIT_LENGTH
            Outbox(store).add(connection, "r", bytes(20_000))
