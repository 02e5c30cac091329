"""A block fails while its SQLAlchemy session has a savepoint, and the job is retried with the same objects."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import pytest
from sqlalchemy import event
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, SyncSession, Thing, only


def fail(_):
    raise LookupError


@only(*SESSIONS)
@pytest.mark.parametrize("depth", [1, 3])
def test_error_rolls_back_the_session_through_its_open_savepoints(db, orm, depth):
    things = [Thing(id=key, value=key) for key in range(2, depth + 3)]

    def add_each_in_a_new_savepoint(session):
        session.add(things[0])
        for each in things[1:]:
            session.begin_nested()
            session.add(each)
        session.flush()

    with pytest.raises(LookupError), orm.job({"r": Grant(7)}):
        orm.call(add_each_in_a_new_savepoint)
        raise LookupError
    assert not orm.session.in_transaction()
    assert db.things == {1: 0}
    with orm.job({"r": Grant(8)}):
        orm.call(add_each_in_a_new_savepoint)
    assert sorted(db.things) == list(range(1, depth + 3))


@only(*SESSIONS)
def test_failed_flush_rolls_back_the_session_through_its_open_savepoints(db, orm):
    order = Thing(id=2, value=2)
    with pytest.raises(IntegrityError), orm.job({"r": Grant(7)}):
        orm.session.add(order)
        orm.call(Session.begin_nested)
        orm.call(Session.begin_nested)
        orm.session.add(Thing(id=1, value=1))
        orm.call(Session.flush)
    with orm.job({"r": Grant(8)}):
        orm.session.add(order)
    assert db.things == {1: 0, 2: 2}


@only(SyncSession, on=Postgres)
def test_rollback_ends_if_a_listener_restarts_every_savepoint(db, orm):
    restarts = []

    def restart(session, transaction):  # as some test fixtures do
        if transaction.nested:
            restarts.append(transaction)
            assert len(restarts) < 100, "the rollback never ends"
            session.begin_nested()
            session.connection()

    with pytest.raises(LookupError), orm.job({"r": Grant(7)}):
        orm.session.begin_nested()
        orm.add(2)
        event.listen(orm.session, "after_transaction_end", restart)
        raise LookupError
    event.remove(orm.session, "after_transaction_end", restart)
    assert db.things == {1: 0}


@only(*SESSIONS)
@pytest.mark.parametrize("ending", ["with statement", "commit()", "left open"])
def test_listener_that_raises_at_a_savepoint_rolls_back_the_block(db, orm, ending):
    order, line = Thing(id=2, value=2), Thing(id=3, value=3)

    def work(session):
        session.add(order)
        savepoint = session.begin_nested()
        session.add(line)
        if ending == "commit()":
            savepoint.commit()
        elif ending == "with statement":
            with savepoint:
                pass

    orm.listen("after_commit", fail)  # SQLAlchemy also calls it when it releases a savepoint
    with pytest.raises(LookupError) as raised, orm.job({"r": Grant(7)}):
        orm.call(work)
    assert not hasattr(raised.value, "__notes__"), "the error must not report a commit"
    assert db.things == {1: 0}
    with orm.job({"r": Grant(8)}):
        orm.call(work)
    assert db.things == {1: 0, 2: 2, 3: 3}
