"""A block on an ``AsyncSession`` ends cleanly if it reads an unloaded attribute, which raises ``MissingGreenlet``.

If an object has a pending change, the lazy load first flushes it. That flush fails, and SQLAlchemy rolls back at a
point where nothing can be awaited.
"""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError, MissingGreenlet, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncSession

from zkfence_receivers import StaleToken, TransactionEnded

from .tools.databases import Grant
from .tools.orms import Asyncio, Thing, only

pytestmark = only(Asyncio)


@pytest.fixture(params=["engine", "connection"])
def bind(request, orm):
    if request.param == "connection":
        connection = orm.runner.run(orm.engine.connect().start())
        orm.session = AsyncSession(connection)
    yield
    if request.param == "connection":
        orm.runner.run(connection.close())


def load_lazily_after_change(orm):
    thing = orm.get()
    thing.value += 1
    return thing.parts


def commit_without_await(orm):
    orm.session.sync_session.commit()


def assert_mark_is_free(db):
    assert db.sql("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1") == []


def assert_later_jobs_commit(db, orm):
    """A plain transaction and a block must both be atomic on the pool's only connection."""
    before = db.things
    orm.add(3)
    orm.end("rollback")
    orm.add(4)
    orm.end("commit")
    with orm.job({"r": Grant(9)}):
        orm.add(5)
    assert db.things == before | {4: 4, 5: 5}


@pytest.mark.usefixtures("bind")
@pytest.mark.parametrize("mistake", [load_lazily_after_change, commit_without_await])
def test_block_is_rolled_back_and_later_jobs_commit(db, orm, mistake):
    with pytest.raises(MissingGreenlet), orm.job({"r": Grant(7)}):
        orm.add(2)
        mistake(orm)
    assert_mark_is_free(db)
    assert db.things == {1: 0}
    assert_later_jobs_commit(db, orm)


@pytest.mark.parametrize("mistake", [load_lazily_after_change, commit_without_await])
def test_block_that_catches_the_error_reports_its_rollback(db, orm, mistake):
    with pytest.raises(TransactionEnded) as raised, orm.job({"r": Grant(7)}):
        orm.add(2)
        with pytest.raises(MissingGreenlet):
            mistake(orm)
    assert not raised.value.committed
    assert db.things == {1: 0}
    assert_later_jobs_commit(db, orm)


@pytest.mark.parametrize("end", ["rollback", "close"])
def test_connection_that_returns_to_the_pool_inside_the_block_is_ready_for_its_next_user(db, orm, end):
    def borrow(session, transaction):
        """Act like a task that waits for the pool, and so gets the connection before the session has finished."""
        if transaction.parent is None and not borrowed:
            borrowed.append(orm.engine.sync_engine.connect().execution_options(zkfence_unfenced=True))
            borrowed[0].execute(text("UPDATE things SET value = 5"))

    borrowed = []
    event.listen(orm.session.sync_session, "after_transaction_end", borrow)
    with pytest.raises(TransactionEnded) as raised, orm.job({"r": Grant(7)}):
        with pytest.raises(MissingGreenlet):
            load_lazily_after_change(orm)
        orm.end(end)
    orm.call(lambda _: (borrowed[0].commit(), borrowed[0].close()))
    assert not raised.value.committed
    assert db.things == {1: 5}


@pytest.mark.usefixtures("bind")
def test_stale_write_after_the_caught_error_is_rejected(db, orm):
    with pytest.raises(TransactionEnded), orm.job({"r": Grant(7)}):
        with pytest.raises(MissingGreenlet):
            load_lazily_after_change(orm)
        orm.end("rollback")
        orm.run("SELECT 1")
        orm.end("rollback")
        db.take_over()
        orm.run("UPDATE things SET value = 111")
        orm.end("commit")
    assert db.things == {1: 222}


def test_blocks_own_commit_is_reported_after_the_caught_error(db, orm):
    with pytest.raises(TransactionEnded) as raised, orm.job({"r": Grant(7)}):
        thing = orm.get()
        orm.add(2)
        orm.run("/**/ COMMIT")
        thing.value += 1
        with pytest.raises(MissingGreenlet):
            len(thing.parts)
    assert raised.value.committed
    assert db.things == {1: 0, 2: 2}


def test_caught_errors_that_leave_the_transaction_intact_do_not_end_the_block(db, orm):
    connects = []
    event.listen(orm.engine.sync_engine, "connect", lambda *_: connects.append(1))
    with orm.job({"r": Grant(7)}):
        orm.add(2)
        with pytest.raises(SQLAlchemyError):  # MissingGreenlet, which may be wrapped
            len(orm.get().parts)
        with pytest.raises(IntegrityError), orm.savepoint():
            orm.session.add(Thing(id=2, value=0))
        orm.add(6)
    assert db.things == {1: 0, 2: 2, 6: 6}
    assert_later_jobs_commit(db, orm)
    assert len(connects) == 1


@pytest.mark.parametrize("failure", ["takeover", "own commit"])
def test_closing_the_connection_does_not_hide_the_blocks_error_from_the_fence(db, orm, failure):
    def work(connection):
        with contextlib.closing(connection):
            if failure == "own commit":
                connection.execute(text("/**/ COMMIT"))
                raise LookupError
            db.kill(connection.scalar(text(db.connection_id)))
            db.take_over()
            connection.execute(text("SELECT 1"))

    orm.session = orm.runner.run(orm.engine.connect().start())
    expected = (LookupError, "are committed") if failure == "own commit" else (StaleToken, None)
    with pytest.raises(expected[0], match=expected[1]), orm.job({"r": Grant(7)}):
        orm.call(work)
