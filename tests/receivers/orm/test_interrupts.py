"""An interrupt during a block must leave the ORM with a connection that works."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import itertools
import logging

import pymysql
import pytest
from django.db import OperationalError

from zkfence_receivers import StaleToken, TransactionEnded

from .tools.databases import Grant, MariaDB
from .tools.orms import Core, Django, Mysqlclient, SyncSession, only


class TimeLimit(Exception):
    """Like Celery's soft time limit, this is an ordinary exception."""


@only(Core, SyncSession, on=MariaDB)
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeLimit])
def test_queries_return_their_own_rows_after_an_unread_response(orm, monkeypatch, caplog, interrupt):
    read, remaining = pymysql.Connection._read_query_result, 0

    def interrupted(connection, **options):
        nonlocal remaining
        remaining -= 1
        if remaining == 0:
            raise interrupt
        return read(connection, **options)

    monkeypatch.setattr(pymysql.Connection, "_read_query_result", interrupted)
    with orm.job({"r": Grant(1)}):
        pass
    # Interrupt the first response, then the second, and so on, until a block has no more.
    for number in itertools.count(1):
        remaining = number
        try:
            with orm.job({"r": Grant(1 + number)}):
                orm.run("SELECT 42")
                orm.add(1 + number)
        except interrupt:
            assert [orm.run(f"SELECT {each}") for each in range(3)] == [[(0,)], [(1,)], [(2,)]]
            orm.end("rollback")
        else:
            break
    monkeypatch.undo()
    assert number > 1
    assert remaining > 0, "the interrupt was swallowed"
    assert not [each for each in caplog.records if each.levelno >= logging.ERROR]


@only(Mysqlclient, Django, on=MariaDB)
def test_mysqlclient_connection_is_kept_after_an_interrupt(db, orm, monkeypatch):
    from MySQLdb.cursors import Cursor

    def interrupted(cursor, *arguments):
        monkeypatch.undo()
        cursor.execute(*arguments)
        raise TimeLimit

    with pytest.raises(TimeLimit), orm.job({"r": Grant(7)}):
        before = orm.run(db.connection_id)
        orm.add(2)
        monkeypatch.setattr(Cursor, "execute", interrupted)
    assert orm.run(db.connection_id) == before
    assert db.things == {1: 0}


@only(Core, SyncSession, on=MariaDB)
def test_pymysql_connection_is_kept_after_a_rejection(db, orm):
    with orm.job({"r": Grant(8)}):
        before = orm.run(db.connection_id)
    with pytest.raises(StaleToken), orm.job({"r": Grant(7)}):
        pass
    with pytest.raises(TransactionEnded), orm.job({"r": Grant(9)}):
        orm.run("ROLLBACK")  # the server then rejects the receiver's RELEASE SAVEPOINT
    assert orm.run(db.connection_id) == before


@only(Core, on=MariaDB)
def test_block_continues_after_calls_that_pymysql_rejected_before_sending(db, orm):
    with orm.job({"r": Grant(7)}):
        with pytest.raises(UnicodeEncodeError):
            orm.run("SELECT '\ud800'")
        connection = orm.session.connection
        with pytest.raises(TypeError):
            connection.autocommit()
        with connection.cursor(pymysql.cursors.SSCursor) as unread:
            unread.execute("SELECT 1")
            with pytest.raises(UserWarning):  # the tests turn warnings into errors
                connection.query("DO 0")
        orm.add(2)
    assert db.things == {1: 0, 2: 2}


@only(Django)
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, TimeLimit])
@pytest.mark.parametrize("moment", ["begin", "commit", "rollback"])
def test_django_commits_later_writes_after_an_interrupted_change_of_autocommit(db, orm, monkeypatch, interrupt, moment):
    orm.session.ensure_connection()
    set_autocommit = orm.session._set_autocommit

    def interrupted(autocommit):
        if not autocommit:
            set_autocommit(autocommit)
        if autocommit or moment == "begin":
            monkeypatch.undo()
            raise interrupt

    monkeypatch.setattr(orm.session, "_set_autocommit", interrupted)
    with pytest.raises(interrupt), orm.job({"r": Grant(7)}):
        orm.add(2)
        if moment == "rollback":
            raise ValueError
    orm.add(3)
    assert set(db.things) == ({1, 2, 3} if moment == "commit" else {1, 3})


@only(Core, on=MariaDB)
def test_pooled_connection_commits_after_an_interrupt_at_the_start_of_a_block(db, orm, monkeypatch):
    def interrupt(connection, name, value):
        object.__setattr__(connection, name, value)
        if name == "commit":
            monkeypatch.undo()
            raise TimeLimit

    orm.claim()
    monkeypatch.setattr(pymysql.Connection, "__setattr__", interrupt)
    with pytest.raises(TimeLimit), orm.job({"r": Grant(8)}):
        pytest.fail("the block must not run")
    orm.add(2)
    orm.end("commit")
    with orm.job({"r": Grant(9)}):
        orm.add(3)
    orm.add(4)
    orm.end("commit")
    assert set(db.things) == {1, 2, 3, 4}


@only(Django)
@pytest.mark.parametrize("was_idle", [False, True])
def test_block_reconnects_after_a_failure_while_django_set_up_its_connection(db, orm, monkeypatch, was_idle):
    def fail(_):
        raise OperationalError("the connection was lost")

    if was_idle:  # the block then fails to begin, reconnects, and fails again
        orm.session.ensure_connection()
    monkeypatch.setattr(orm.session, "_set_autocommit", fail)
    with pytest.raises(OperationalError), orm.job({"r": Grant(7)}):
        pytest.fail("the block must not run")
    monkeypatch.undo()
    with orm.job({"r": Grant(8)}):
        orm.add(2)
    assert set(db.things) == {1, 2}
