"""Accepted sessions and connections, and handling of writes from other connections or processes."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import contextlib
import contextvars
import importlib
import os
import sys

import django.db
import pytest
from django.db import migrations
from django.utils.connection import ConnectionProxy
from sqlalchemy import create_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from zkfence_receivers import (
    MarkCorrupt,
    MySQLReceiver,
    PostgresReceiver,
    ReceiverError,
    StaleToken,
    StoreFailed,
    TransactionEnded,
    TurnHeld,
    UnverifiedStore,
)
from zkfence_receivers._sql._orm._write_guard import may_write

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SESSIONS, Core, Django, Mysqlclient, SyncSession, Thing, only


def test_other_connections_are_read_only_unless_marked_unfenced(db, orm, open_orm):
    kind = Django if orm.kind is Django else SyncSession
    other, audit = open_orm(kind=kind), open_orm(kind=kind, unfenced=True)

    def body(_):
        assert other.run("SELECT value FROM things")[0][0] == 0
        audit.add(2)
        audit.end("commit")
        other.add(3)

    with pytest.raises(TypeError, match="not the fenced connection"), orm.block(orm.claim()):
        orm.call(body)
    other.add(4)
    other.end("commit")
    assert set(db.things) == {1, 2, 4}


@only(SyncSession)
def test_write_to_other_bind_is_rejected_in_any_context(db, open_orm):
    orm = open_orm(binds={Thing: open_orm().engine})
    with pytest.raises(TypeError, match="not the fenced connection"), orm.block(orm.claim()):
        orm.session.add(Thing(id=2, value=2))
        contextvars.Context().run(orm.session.flush)
    assert db.things == {1: 0}


@only(SyncSession)
def test_unfenced_bind_commits_only_after_fenced_bind(db, open_orm):
    orm = open_orm(binds={Thing: open_orm(unfenced=True).engine})
    with pytest.raises(StaleToken), orm.block(orm.claim()):
        orm.session.add(Thing(id=2, value=2))
        orm.kill_connection()
        db.take_over()
    with orm.block(orm.claim(9)):
        orm.session.add(Thing(id=3, value=3))
    assert db.things == {1: 222, 3: 3}


@only(Django)
def test_write_after_reconnect_is_rejected(db, orm):
    with pytest.raises(TypeError, match="not the fenced connection"), orm.block(orm.claim()):
        orm.session.close()
        orm.session.connect()
        db.take_over()
        orm.objects.update(value=111)
    with orm.block(orm.claim(9)):
        orm.add(2)
    assert db.things == {1: 222, 2: 2}


@only(Django, on=Postgres)
@pytest.mark.parametrize("form", ["composed", "bytes", "t-string"])
def test_statement_that_is_not_a_string_is_checked_by_its_text(db, orm, open_orm, form):
    sql, other = importlib.import_module(f"{orm.session.Database.__name__}.sql"), open_orm()

    if form == "t-string" and sql.__name__ == "psycopg2.sql":
        pytest.skip("only psycopg 3 accepts t-strings")

    def statement(text):
        if form == "t-string":
            before, after = map(sql.SQL, text.split("{}"))
            return t"{before:q}{'things':i}{after:q}"
        return text.format("things").encode() if form == "bytes" else sql.SQL(text).format(sql.Identifier("things"))

    with orm.job({"r": Grant(7)}):
        assert other.run(statement("SELECT value FROM {}")) == [(0,)]
        orm.run(statement("UPDATE {} SET value = 1"))
    with pytest.raises(TypeError, match="not the fenced connection"), orm.job({"r": Grant(8)}):
        other.run(statement("UPDATE {} SET value = 2"))
    with pytest.raises(TransactionEnded, match="not sent"), orm.job({"r": Grant(9)}):
        orm.add(2)
        orm.run(statement("COMMIT -- {}"))
    assert db.things == {1: 1}


@only(SyncSession, Django)
def test_orm_write_in_block_without_session_is_refused(db, orm):
    with orm.claim().transaction(), pytest.raises(TypeError, match="not the fenced connection"):
        orm.add(2)
    assert db.things == {1: 0}


@pytest.mark.parametrize(
    ("statement", "writes"),
    [
        ("# report\nDESC t; select $$a;b$$", False),
        ("/* app */ (select 'delete from; x') -- insert into t", False),
        ('WITH a AS (SELECT "update" FROM t FOR NO KEY UPDATE) SELECT * FROM a;', False),
        ("SET search_path = public", False),
        ("-- select\nupdate t set n = 1", True),
        ("WITH a AS (DELETE FROM t RETURNING *) SELECT * FROM a", True),
        ('WITH a AS (SELECT 1) INSERT INTO "t" SELECT * FROM a', True),
        ("EXPLAIN ANALYZE UPDATE t SET n = 1", True),
        ("SELECT 1; TRUNCATE t", True),
        ("CALL archive()", True),
    ],
)
def test_may_write_classifies_statements(statement, writes):
    assert may_write(statement) is writes


@only(SyncSession, Django)
def test_blocks_nest_only_on_separate_sessions(db, orm, open_orm):
    handle, second, other = orm.claim(), orm.claim(resource="s"), open_orm()
    with orm.block(handle):
        with pytest.raises(TurnHeld), orm.block(handle):
            pass
        with pytest.raises(TypeError, match="already inside"), orm.block(second):
            pass
        with other.block(second):
            orm.add(2)
            other.add(3)
    assert set(db.things) == {1, 2, 3}


@only(Core, *SESSIONS)
def test_writes_before_block_are_rejected_and_rolled_back(db, orm):
    handle = orm.claim()
    orm.run("UPDATE things SET value = 111")
    with pytest.raises(TypeError, match="rolled back"), orm.block(handle):
        pytest.fail("the block must not run")
    db.take_over("UPDATE things SET value = value + 1")
    assert db.things == {1: 1}


@only(SyncSession, Mysqlclient, on=MariaDB)
@pytest.mark.parametrize("has_begun", [False, True])
def test_two_phase_session_is_rejected_on_mysql(db, open_orm, has_begun):
    orm = open_orm(twophase=True)
    if has_begun:
        orm.add(2)
    with pytest.raises(TypeError, match="without twophase=True"), orm.job({"r": Grant(7)}):
        pytest.fail("the block must not run")
    assert (db.things, db.store.mark("r")) == ({1: 0}, None)
    with Session(orm.engine) as session, db.store.transaction("r", Grant(7), session):  # the pool's only connection
        session.add(Thing(id=3, value=3))
    assert db.things == {1: 0, 3: 3}


@only(SyncSession)
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_transaction_started_before_newer_claim_is_rejected(db, open_orm, level):
    orm = open_orm(engine_options={"isolation_level": level})
    handle = orm.claim()
    orm.get()
    orm.claim(8)
    with pytest.raises(TypeError if type(db) is MariaDB else (StaleToken, StoreFailed)), orm.block(handle):
        pytest.fail("the block must not run")


@only(Core, on=Postgres)
@pytest.mark.parametrize("mode", ["rollback_only", "create_savepoint"])
def test_session_in_outer_transaction_warns_and_commits_with_it(db, orm, mode):
    handle = orm.claim()
    orm.add(2)
    with Session(orm.session, join_transaction_mode=mode) as session, pytest.warns(UnverifiedStore):  # noqa: PT031
        for key in (3, 4):
            with handle.transaction(session):
                session.add(Thing(id=key, value=key))
        if mode == "create_savepoint":
            with pytest.raises(LookupError), handle.transaction(session):
                orm.add(5)
                raise LookupError
    assert db.things == {1: 0}
    orm.end("commit")
    assert set(db.things) == {1, 2, 3, 4}


@only(SyncSession)
def test_unsuitable_sessions_are_rejected(db, orm, stack):
    handle, sqlite = orm.claim(), create_engine("sqlite://")
    stack.callback(sqlite.dispose)
    for target, message in (
        (Session(sqlite), "uses sqlite3"),
        (Session(orm.engine.execution_options(isolation_level="AUTOCOMMIT")), "AUTOCOMMIT"),
        (scoped_session(sessionmaker(orm.engine)), "call it"),
        ("default", "got str"),
    ):
        with pytest.raises(TypeError, match=message), handle.transaction(target):
            pytest.fail("the block must not run")
    with pytest.raises(ValueError, match="its own isolation level"):
        handle.transaction(orm.session, isolation_level="SERIALIZABLE")
    if type(db) is MariaDB:
        with (
            pytest.raises(TypeError, match="open transaction"),
            orm.engine.begin() as outer,
            handle.transaction(Session(outer)),
        ):
            pytest.fail("the block must not run")


@only(Django)
def test_django_transaction_is_rejected_inside_atomic_or_without_autocommit(db, orm):
    handle = orm.claim()
    with orm.savepoint(), pytest.raises(TypeError, match="non_atomic_requests"), orm.block(handle):
        pytest.fail("the block must not run")
    with handle.transaction(ConnectionProxy(django.db.connections, orm.alias)):
        orm.add(2)
    orm.session.set_autocommit(False)
    with pytest.raises(TypeError, match="autocommit off"), orm.block(handle):
        pytest.fail("the block must not run")
    assert 2 in db.things


@only(Django, on=Postgres)
def test_connection_to_other_database_is_rejected(db, open_orm):
    db.sql("CREATE DATABASE {}")
    orm = open_orm(NAME=db.schema)
    orm.run(PostgresReceiver.migration(schema=db.schema))
    with pytest.raises(MarkCorrupt), orm.block(orm.claim()):
        pytest.fail("the block must not run")


@only(Django, on=Postgres)
def test_migration_runs_inside_django_transaction(db, orm):
    db.sql("DROP TABLE resets")
    step = migrations.RunSQL(PostgresReceiver.migration(schema=db.schema))
    with pytest.raises(LookupError), orm.session.schema_editor() as editor:
        orm.add(2)
        step.database_forwards("orm", editor, None, None)
        raise LookupError
    assert (db.things, db.sql("SELECT to_regclass('resets')")) == ({1: 0}, [(None,)])
    with orm.session.schema_editor() as editor:
        step.database_forwards("orm", editor, None, None)
    assert db.sql("SELECT count(*) FROM resets") == [(0,)]
    orm.claim().write(b"data")


@only(Django, on=MariaDB)
def test_django_can_create_tables_and_supply_connections(db, orm):
    db.sql("DROP TABLE zkfence_resources, zkfence_resets")
    with orm.session.schema_editor() as editor:
        migrations.RunSQL(MySQLReceiver.migration()).database_forwards("orm", editor, None, None)
    handle = db.open(lambda: orm.session.get_new_connection(orm.session.get_connection_params())).claim("r", Grant(7))
    handle.write(b"\xff data")
    assert handle.read() == b"\xff data"


@only(SyncSession, Mysqlclient, Django)
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("joined", [True, False])
def test_forked_child_does_not_affect_parent_transaction(db, orm, joined):
    handle, parent = orm.claim(), os.getpid()
    for expected, leave in ((SystemExit, sys.exit), (KeyError, {}.popitem), (ReceiverError, lambda: None)):
        before = db.things[1]
        try:
            with handle.transaction(orm.session if joined else None) as target:
                run = orm.run if joined else target.cursor().execute
                run("UPDATE things SET value = value + 1")
                if child := os.fork():
                    assert os.waitpid(child, 0)[1] == 0
                    assert db.things[1] == before
                    run("UPDATE things SET value = value + 1")
                else:
                    leave()
        finally:
            if os.getpid() != parent:
                status = type(sys.exception()) is not expected
                with contextlib.suppress(Exception):
                    orm.close()
                os._exit(status)
        assert db.things[1] == before + 2
