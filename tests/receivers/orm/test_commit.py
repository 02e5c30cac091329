"""An ORM block commits together with its mark. On an error, it rolls back or reports a partial commit."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import asyncio
import contextlib

import django.db
import pytest
import sqlalchemy.exc
from sqlalchemy import text

from zkfence_receivers import Outbox, OutcomeUnknown, StaleToken, Stamp, StoreFailed, TransactionEnded

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SESSIONS, Asyncio, Core, Django, Mysqlclient, SyncSession, Thing, only

INTEGRITY = (sqlalchemy.exc.IntegrityError, django.db.IntegrityError)


def test_block_commits_with_mark_and_restores_settings(db, orm):
    before, handle = orm.settings(), orm.claim()
    with orm.block(handle) as same:
        assert same is orm.session
        orm.add(2)
        with orm.savepoint():
            orm.add(3)
        with pytest.raises(INTEGRITY), orm.savepoint():
            orm.add(4, 4)
        assert db.things == {1: 0}
    assert (db.things, db.store.mark("r").written) == ({1: 0, 2: 2, 3: 3}, 7)
    assert orm.settings() == before


def test_error_rolls_back_and_propagates(db, orm):
    before, handle = orm.settings(), orm.claim()
    with pytest.raises(LookupError), orm.block(handle):
        orm.add(2)
        raise LookupError
    with pytest.raises(INTEGRITY), orm.block(handle):
        orm.add(2, 2)
    with pytest.raises(Exception, match="missing"), orm.block(handle):
        orm.add(2)
        orm.run("RELEASE SAVEPOINT missing")
    assert (db.things, db.store.mark("r").written) == ({1: 0}, None)
    assert orm.settings() == before
    with orm.block(handle):
        orm.add(3)
    assert db.things == {1: 0, 3: 3}


@only(on=Postgres)
def test_deferred_constraint_raises_orm_integrity_error(db, orm):
    handle = orm.claim()
    with pytest.raises(INTEGRITY), orm.block(handle):
        orm.run("INSERT INTO rows VALUES (1), (1)")
    with orm.block(handle):
        orm.run("INSERT INTO rows VALUES (2)")
    assert db.rows == [2]


@only(*SESSIONS)
def test_failed_flush_fails_transaction_even_if_error_is_caught(db, orm):
    handle = orm.claim()
    with pytest.raises(INTEGRITY), orm.block(handle):
        orm.session.add(Thing(id=1, value=1))
    with pytest.raises(TransactionEnded), orm.block(handle):
        orm.add(2)
        orm.session.add(Thing(id=1, value=1))
        with pytest.raises(INTEGRITY):
            orm.end("flush")
    assert db.things == {1: 0}


@pytest.mark.parametrize("statement", ["/**/ COMMIT", "ROLLBACK"])
def test_raw_commit_or_rollback_is_reported_and_rejects_later_writes(db, orm, statement):
    before, handle = orm.settings(), orm.claim()
    for key, continues in ((2, False), (3, True)):
        with pytest.raises(TransactionEnded) as caught, orm.block(handle):
            orm.add(key)
            orm.run(statement)
            if continues:
                orm.add(9)
                orm.run("/**/ COMMIT")
        assert caught.value.committed is (statement == "/**/ COMMIT")
    with pytest.raises(LookupError) as caught, orm.block(handle):
        orm.run(statement)
        raise LookupError
    assert hasattr(caught.value, "__notes__") is (statement == "/**/ COMMIT")
    assert set(db.things) == ({1, 2, 3} if statement == "/**/ COMMIT" else {1})
    assert orm.settings() == before


@only(on=MariaDB)
def test_implicit_commit_inside_savepoint_is_reported(db, orm):
    with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
        orm.add(2)
        with orm.savepoint():
            orm.run("/**/ CREATE TABLE other (n integer)")
    assert (caught.value.committed, set(db.things)) == (True, {1, 2})


@only(Core, *SESSIONS)
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_writes_after_manual_commit_or_rollback_are_rejected(db, orm, end):
    def write_through_the_driver(target):
        connection = target if orm.kind is Core else target.connection()
        connection.execute(text("SELECT 1"))
        connection.connection.cursor().execute("UPDATE things SET value = 111")

    with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
        orm.add(2)
        with contextlib.suppress(TransactionEnded):
            orm.end(end)
        orm.end("rollback")
        db.take_over()
        with pytest.raises(TransactionEnded):
            orm.add(3)
        orm.call(write_through_the_driver)
        orm.end("commit")
    assert not caught.value.committed
    orm.add(4)
    orm.end("commit")
    assert db.things == {1: 222, 4: 4}


@pytest.mark.parametrize("is_text", [False, True])
def test_commit_is_refused_before_it_is_sent(db, orm, is_text):
    with pytest.raises(TransactionEnded, match="not sent") as caught, orm.job({"r": Grant(7)}):
        orm.add(2)
        orm.run("COMMIT") if is_text or orm.kind is Django else orm.end("commit")
    with orm.job({"r": Grant(8)}):
        orm.add(3)
    assert (caught.value.committed, db.things) == (False, {1: 0, 3: 3})


@only(SyncSession)
@pytest.mark.parametrize("end", ["rollback", "close"])
def test_connection_returned_to_pool_early_is_left_unmodified(db, orm, stack, end):
    before = orm.settings()
    with pytest.raises(TransactionEnded), orm.block(orm.claim()):
        orm.end(end)
        other = stack.enter_context(orm.engine.connect())  # Reuses the pool's only connection.
        assert other.execute(text(db.settings)).all() == before
        other.execute(text("UPDATE things SET value = 5").execution_options(zkfence_unfenced=True))
    other.commit()
    assert db.things == {1: 5}


@only(Core, SyncSession)
def test_savepoints_may_be_left_open(db, orm):
    with orm.block(orm.claim()):
        for key in (2, 3):
            orm.savepoint()
            orm.add(key)
    assert set(db.things) == {1, 2, 3}


@only(Core, SyncSession, on=Postgres)
@pytest.mark.parametrize("commits", [False, True])
def test_rollback_to_outer_savepoint_does_not_allow_stale_write(db, orm, commits):
    savepoint = orm.savepoint()
    with pytest.raises(TransactionEnded), orm.block(orm.claim()):
        savepoint.rollback()
        db.take_over()
        orm.run("UPDATE things SET value = 111")
        if commits:
            orm.end("commit")
    assert db.things == {1: 222}


@pytest.mark.parametrize("lost", ["request", "reply"])
def test_unacknowledged_commit_is_resolved(db, proxy, open_orm, lost):
    orm, seen = open_orm(proxy.port), []
    handle = orm.claim()
    with contextlib.nullcontext() if lost == "reply" else pytest.raises(StoreFailed), orm.block(handle):
        orm.add(2)
        if orm.kind is not Core:
            orm.after_commit(lambda: seen.append(db.things))
        getattr(proxy, f"lose_{lost}")(db.commit)
    assert proxy.lost
    assert seen == ([{1: 0, 2: 2}] if lost == "reply" and orm.kind is not Core else [])
    with orm.block(handle):
        orm.add(3)
    assert set(db.things) == ({1, 2, 3} if lost == "reply" else {1, 3})


@only(SyncSession)
def test_lost_commit_with_unnumbered_stamp_is_not_reported_as_success(db, proxy, open_orm):
    orm = open_orm(proxy.port)
    with pytest.raises((StoreFailed, OutcomeUnknown)), orm.block(orm.claim(Stamp(7))):
        orm.add(2)
        proxy.lose_request(db.commit)
    assert db.things == {1: 0}


@only(on=MariaDB)
def test_disconnect_during_cleanup_does_not_change_outcome(db, proxy, open_orm):
    orm = open_orm(proxy.port)
    handle = orm.claim()
    with orm.block(handle):
        orm.add(2)
        proxy.lose_request("SET @@session")
    with pytest.raises(LookupError), orm.block(handle):
        orm.add(3)
        proxy.lose_request("SET @@session")
        raise LookupError
    with orm.block(handle):
        orm.add(4)
    assert (proxy.lost, set(db.things)) == (2, {1, 2, 4})


@pytest.mark.parametrize("continues", [False, True])
def test_holder_superseded_during_block_gets_stale_token(db, orm, continues):
    with pytest.raises(StaleToken), orm.block(orm.claim()):
        orm.add(2)
        orm.kill_connection()
        db.take_over()
        if continues:
            orm.session.add(Thing(id=3, value=3)) if orm.kind in SESSIONS else orm.add(3)
    with orm.block(orm.claim(9)):
        orm.add(4)
    assert db.things == {1: 222, 4: 4}


@pytest.mark.slow
@only(SyncSession)
def test_stalled_block_is_terminated(db, orm):
    with pytest.raises(StaleToken), orm.block(orm.claim(idle_timeout=2)):
        db.take_over()
        orm.add(2)
    assert db.things == {1: 222}


def test_broken_idle_connection_is_replaced(db, orm):
    handle = orm.claim()
    [[connection_id]] = orm.run(db.connection_id)
    orm.end("rollback")
    db.kill(connection_id)
    with contextlib.suppress(StoreFailed), orm.block(handle):
        pass
    with orm.block(handle):
        orm.add(2)
    assert 2 in db.things


@only(Django, *SESSIONS)
def test_after_commit_hook_can_start_transaction_and_its_database_errors_report_the_commit(db, orm, open_orm):
    grant = Grant(7)
    handle, blocking = orm.claim(grant), db.store.claim("r", grant)
    other = orm if orm.kind is Django else open_orm(kind=SyncSession)

    def hook():
        assert 2 in db.things
        with other.block(blocking):
            other.add(3)
        other.kill_connection()
        other.add(4)

    errors = (sqlalchemy.exc.OperationalError, django.db.OperationalError)
    with pytest.raises(TransactionEnded) as caught, orm.block(handle):
        orm.add(2)
        orm.after_commit(hook)
    assert caught.value.committed
    assert isinstance(caught.value.__cause__, errors)
    other.end("close")
    with orm.block(handle):
        orm.add(5)
    assert set(db.things) == {1, 2, 3, 5}


@only(*SESSIONS)
def test_before_commit_hook_runs_inside_block(db, orm):
    handle = orm.claim()
    orm.listen("before_commit", lambda session: session.add(Thing(id=2, value=2)))
    with orm.block(handle):
        pass

    def abort_transaction(session):
        with contextlib.suppress(sqlalchemy.exc.DBAPIError):
            session.execute(text("SELECT 1 / 0" if isinstance(db, Postgres) else "ROLLBACK"))

    orm.listen("before_commit", abort_transaction)
    with pytest.raises((StoreFailed, TransactionEnded)), orm.block(handle):
        orm.add(3)
    assert set(db.things) == {1, 2}


@only(Django)
def test_set_rollback_is_not_reported_as_success(db, orm):
    with pytest.raises(TransactionEnded) as caught, orm.block(orm.claim()):
        orm.add(2)
        orm.after_commit(pytest.fail)
        django.db.transaction.set_rollback(True, using=orm.alias)
    orm.add(3)  # Autocommit is enabled again.
    assert (caught.value.committed, set(db.things)) == (False, {1, 3})


@only(Asyncio)
def test_cancelled_block_is_rolled_back(db, orm):
    handle = orm.claim()

    async def work():
        async with asyncio.timeout(None) as timeout, handle.transaction(orm.session):
            await orm.session.execute(text("UPDATE things SET value = 111"))
            timeout.reschedule(0)
            await orm.session.execute(text("SELECT pg_sleep(1)"))

    with pytest.raises(TimeoutError):
        orm.runner.run(work())
    with orm.block(handle):
        orm.add(2)
    assert db.things == {1: 0, 2: 2}


@only(Core, SyncSession, Mysqlclient, Django)
def test_outbox_entry_commits_with_unnumbered_stamp(db, orm):
    handle = orm.claim(Stamp(7))
    for _ in range(2):
        with orm.block(handle), orm.savepoint():
            Outbox(db.store).add(orm.session, "r", b"mail")
    assert list(db.sql(f"SELECT body FROM {db.outbox}")) == [(b"mail",)] * 2
