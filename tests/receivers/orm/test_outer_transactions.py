"""What a block reports if it fails at its exit, and its session is joined to an outer PostgreSQL transaction."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib

import pytest
from sqlalchemy import event
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError, SQLAlchemyError
from sqlalchemy.orm import Session

from zkfence_receivers import StoreFailed, TransactionEnded

from .tools.databases import Postgres
from .tools.orms import Core, Thing, only

pytestmark = [only(Core, on=Postgres), pytest.mark.filterwarnings("ignore::zkfence_receivers.UnverifiedStore")]


@pytest.fixture
def session(orm):
    orm.session.begin()
    with Session(orm.session) as session:
        yield session


def catch_failed_statement(orm):
    with contextlib.suppress(DBAPIError):
        orm.run("SELECT 1 / 0")


def failing_hook(_):
    raise LookupError


@pytest.mark.parametrize("fault", [catch_failed_statement, Core.kill_connection])
def test_rollback_is_reported_and_makes_the_outer_commit_fail(db, orm, session, fault):
    handle = orm.claim()
    with handle.transaction(session):
        orm.add(2)
    with pytest.raises(StoreFailed), handle.transaction(session):
        orm.add(3)
        fault(orm)
    with pytest.raises(InvalidRequestError):  # the first block was rolled back too
        orm.end("commit")
    assert db.things == {1: 0}


@pytest.mark.parametrize("fault", [catch_failed_statement, Core.kill_connection])
def test_failed_hook_does_not_turn_a_rollback_into_a_commit(orm, session, fault):
    event.listen(session, "after_commit", failing_hook)
    with pytest.raises(LookupError) as raised, orm.claim().transaction(session):
        orm.add(2)
        fault(orm)
    assert not hasattr(raised.value, "__notes__")


def test_failed_hook_leaves_the_block_in_the_outer_transaction(db, orm, session):
    event.listen(session, "after_commit", failing_hook)
    with pytest.raises(LookupError, match="do not repeat it"), orm.claim().transaction(session):
        orm.add(2)
    orm.end("commit")
    assert db.things == {1: 0, 2: 2}


def reports_commit(error):
    return getattr(error, "committed", False) or "was committed" in str(getattr(error, "__notes__", ""))


def flush_duplicate_in_second_session(orm):
    with Session(orm.session) as second:
        second.add(Thing(id=1, value=1))
        second.flush()  # fails, and rolls back the outer transaction


def test_hook_that_rolls_back_the_outer_transaction_reports_no_commit(db, orm, session):
    handle = orm.claim()
    event.listen(session, "after_commit", lambda _: flush_duplicate_in_second_session(orm))
    with pytest.raises(IntegrityError) as raised, handle.transaction(session):
        orm.add(2)
    assert not reports_commit(raised.value)
    with Session(orm.session) as later, handle.transaction(later):  # there is no outer transaction, so this commits
        orm.add(3)
    assert db.things == {1: 0, 3: 3}


def roll_back_a_later_transaction(orm):
    orm.end("commit")
    orm.session.begin()
    orm.end("rollback")
    raise LookupError


def commit_deferred_duplicate(orm):
    orm.run("INSERT INTO rows VALUES (1), (1)")
    orm.end("commit")


def commit_deferred_duplicate_and_close(orm):
    with orm.session:
        commit_deferred_duplicate(orm)


def run_failing_statement(orm):
    orm.run("SELECT 1 / 0")


@pytest.mark.parametrize(
    ("hook", "survives"),
    [
        (roll_back_a_later_transaction, True),
        (commit_deferred_duplicate, False),
        (commit_deferred_duplicate_and_close, False),
        (run_failing_statement, False),
    ],
)
def test_failed_hook_reports_a_commit_only_if_the_block_survives(db, orm, session, hook, survives):
    event.listen(session, "after_commit", lambda _: hook(orm))
    with pytest.raises((LookupError, DBAPIError)) as raised, orm.claim().transaction(session):
        orm.add(2)
    with contextlib.suppress(SQLAlchemyError):
        orm.end("commit")
    assert reports_commit(raised.value) == (2 in db.things) == survives


@pytest.mark.filterwarnings("ignore:transaction already deassociated")
def test_rollback_is_reported_if_the_outer_transaction_ended_before_the_block(db, orm, session):
    session.connection()
    orm.end("commit")
    with pytest.raises(TransactionEnded) as raised, orm.claim().transaction(session):
        orm.add(2)
        orm.end("rollback")
    assert not raised.value.committed
    assert db.things == {1: 0}
