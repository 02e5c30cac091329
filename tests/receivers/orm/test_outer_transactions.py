"""What a block reports if it fails at its exit, and its session is joined to an outer PostgreSQL transaction."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib

import pytest
from sqlalchemy import event
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session

from zkfence_receivers import StoreFailed

from .tools.databases import Postgres
from .tools.orms import Core, only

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
