"""A finished block keeps nothing alive: no session, no connection and no receiver."""

import gc
import weakref

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from zkfence_receivers import PostgresReceiver

from .tools.databases import Grant, Postgres
from .tools.orms import Core, Django, SyncSession, only


@only(SyncSession, on=Postgres)
def test_session_is_freed_after_its_commit_failed(db, orm, open_orm):
    def job(second_engine):
        session = Session(orm.engine)
        session.connection(bind_arguments={"bind": second_engine})
        with session, pytest.raises(Exception, match="unique constraint"), db.store.transaction("r", Grant(7), session):
            session.execute(text("INSERT INTO rows VALUES (1), (1)"))  # the constraint is deferred
        return weakref.ref(session)

    session = job(open_orm().engine)
    with orm.job({"r": Grant(8)}):  # the thread refers to its latest block
        pass
    gc.collect()
    assert session() is None


@only(SyncSession, on=Postgres)
@pytest.mark.usefixtures("without_gc")
def test_dropped_connection_returns_to_the_pool_without_garbage_collection(db, orm):
    with db.store.transaction("r", Grant(7), orm.engine.connect()):
        assert orm.engine.pool.checkedout() == 1
    assert orm.engine.pool.checkedout() == 0


@only(Django, on=Postgres)
@pytest.mark.usefixtures("without_gc")
def test_dropped_receiver_is_freed_without_garbage_collection(db, orm):
    store = PostgresReceiver(db.server.dsn, schema=db.schema)
    with store.transaction("r", Grant(7), orm.session):
        orm.add(2)
    store.close()
    dropped = weakref.ref(store)
    del store
    assert dropped() is None


@only(Core, on=Postgres)
@pytest.mark.filterwarnings("ignore::zkfence_receivers.UnverifiedStore")
def test_block_that_outlives_another_on_its_connection_keeps_its_checks(db, orm, open_orm, stack):
    first, shared = open_orm(kind=SyncSession), orm.session
    shared.begin()
    with first.job({"first": Grant(7)}):
        first.session.execute(text("SELECT 1"), bind_arguments={"bind": shared})
        stack.enter_context(db.store.transaction("second", Grant(7), Session(shared)))
    with pytest.raises(TypeError, match="cannot be nested"), orm.job({"third": Grant(7)}):
        pytest.fail("the block must not run")
