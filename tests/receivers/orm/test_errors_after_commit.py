"""What a retrying caller sees if an error follows the commit."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import socket

import django.db
import pytest
import sqlalchemy.exc

from zkfence import LockLost, LockTimeout, RetryableError
from zkfence_receivers import OutcomeUnknown, Stamp, StoreBusy, Token, TransactionEnded

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SESSIONS, Core, Django, SyncSession, only

RETRIED = (RetryableError, sqlalchemy.exc.SQLAlchemyError, django.db.Error)


def raising(error):
    def hook():
        raise error

    return hook


@only(Django, *SESSIONS)
def test_retry_loop_does_not_repeat_block_whose_hook_failed(db, orm):
    errors = [StoreBusy("other", "busy"), LockTimeout("other"), sqlalchemy.exc.TimeoutError(), django.db.Error()]
    handle = orm.claim()
    for error in errors:
        with pytest.raises(TransactionEnded, match="do not repeat") as caught, orm.block(handle):
            orm.run("UPDATE things SET value = value + 100")
            orm.after_commit(raising(error))
        assert caught.value.committed
        assert caught.value.__cause__ is error
        assert not isinstance(caught.value, RETRIED)
    assert db.things == {1: 400}


@only(Django, *SESSIONS)
def test_program_still_catches_its_own_hook_error(db, orm):
    handle = orm.claim()
    for error in (LookupError(), AttributeError(), ConnectionRefusedError()):
        with pytest.raises(type(error)) as caught, orm.block(handle):
            orm.run("UPDATE things SET value = value + 100")
            orm.after_commit(raising(error))
        assert caught.value is error
        assert "was committed" in error.__notes__[0]
    assert db.things == {1: 300}


@only(*SESSIONS)
def test_hook_that_cannot_connect_through_asyncpg_reports_the_commit(orm):
    import asyncio
    from concurrent.futures import ThreadPoolExecutor

    import asyncpg

    with socket.socket() as closed, ThreadPoolExecutor(1) as pool:
        closed.bind(("127.0.0.1", 0))
        connecting = asyncpg.connect(host="127.0.0.1", port=closed.getsockname()[1], user="app")
        with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
            orm.after_commit(lambda: pool.submit(asyncio.run, connecting).result())
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


@pytest.mark.parametrize("with_orm", [False, True])
def test_retryable_error_after_manual_commit_reports_the_commit(db, orm, with_orm):
    block = orm.block(orm.claim()) if with_orm else db.store.transaction("r", Grant(7))
    with pytest.raises(TransactionEnded) as caught, block as connection:
        run = orm.run if with_orm else connection.cursor().execute
        run("UPDATE things SET value = 100")
        run("/**/ COMMIT")
        raise StoreBusy("other", "busy")
    assert caught.value.committed
    assert db.things == {1: 100}


@only(SyncSession, on=Postgres)
def test_lost_lock_is_not_retryable_if_the_outcome_is_unknown(db):
    lost = LockLost("r", "its session expired")
    with pytest.raises(OutcomeUnknown) as caught, db.store.transaction("r", Grant(7)) as connection:
        connection.cursor().execute("UPDATE things SET value = 100")
        connection.cursor().execute("COMMIT")
        db.take_over("SELECT 1")  # replaces the mark that showed the commit
        raise lost
    assert caught.value.__cause__ is lost
    assert not isinstance(caught.value, RETRIED)
    assert db.things == {1: 100}


@only(Core, SyncSession)
def test_own_commit_is_reported_while_the_caller_handles_another_error(db, orm):
    earlier = LookupError()
    try:
        raise earlier
    except LookupError:
        with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
            orm.add(2)
            orm.run("/**/ COMMIT")
            orm.end("rollback")
    assert db.things == {1: 0, 2: 2}
    assert caught.value.committed
    assert not hasattr(earlier, "__notes__")


def roll_back_in_handler(orm, *, reraise=False):
    try:
        raise LookupError
    except LookupError:
        orm.end("rollback")
        if reraise:
            raise


@only(Core, SyncSession)
def test_own_commit_is_reported_if_the_block_rolls_back_in_an_except_clause(db, orm):
    with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
        orm.add(2)
        orm.run("/**/ COMMIT")
        roll_back_in_handler(orm)
    assert db.things == {1: 0, 2: 2}
    assert caught.value.committed


@only(Core, SyncSession)
def test_error_that_is_raised_again_after_a_rollback_keeps_its_class(db, orm):
    with pytest.raises(LookupError) as caught, orm.block(orm.claim()):
        orm.add(2)
        orm.run("/**/ COMMIT")
        roll_back_in_handler(orm, reraise=True)
    assert db.things == {1: 0, 2: 2}
    [note] = caught.value.__notes__
    assert "are committed" in note


@only(Core, SyncSession, on=MariaDB)
def test_delegate_that_committed_nothing_reports_a_rollback(db, orm):
    handle = orm.claim(Stamp(Token(7)))
    handle.write(b"")  # the mark cannot show whether a further unnumbered request was committed
    with pytest.raises(TransactionEnded) as caught, orm.block(handle):
        orm.add(2)
        orm.run("ROLLBACK")  # as the server does after a deadlock
        roll_back_in_handler(orm)
    assert not caught.value.committed
    assert db.things == {1: 0}
