"""``store.transaction(grants, session=…)`` commits the claims and the ORM's writes atomically."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import warnings
from functools import partial

import pytest
from sqlalchemy import NullPool, create_engine

from zkfence_receivers import MarkCorrupt, MySQLReceiver, Outbox, ReceiverError, StaleToken
from zkfence_receivers.testing import LocalMariaDB

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import Asyncio, Core, Django, SyncSession, only


def grants(a=7, b=7):
    return {"b": Grant(b), "a": Grant(a)}


def transfer(orm):
    orm.run("UPDATE things SET value = value - 30 WHERE id = 1")
    orm.run("INSERT INTO things (id, value) VALUES (2, 30)")


def test_transfer_commits_atomically_with_both_claims(db, orm):
    with pytest.raises(LookupError), orm.job(grants()):
        transfer(orm)
        raise LookupError
    assert (db.things, db.store.mark("a"), db.store.mark("b")) == ({1: 0}, None, None)

    db.store.claim("b", Grant(8))
    with pytest.raises(StaleToken, match="'b'"), orm.job(grants()):
        transfer(orm)
    assert (db.things, db.store.mark("a")) == ({1: 0}, None)

    with orm.job(grants(b=9)) as same:
        assert same is orm.session
        transfer(orm)
    assert (db.things, db.store.mark("a").written, db.store.mark("b").written) == ({1: -30, 2: 30}, 7, 9)


@only(SyncSession, Django)
def test_outbox_accepts_entries_for_each_job_resource(db, orm):
    with orm.job(grants()):
        for resource in "ab":
            Outbox(db.store).add(orm.session, resource, resource.encode())
        with pytest.raises(ReceiverError, match="not in a transaction"):
            Outbox(db.store).add(orm.session, "c", b"c")
    assert list(db.sql(f"SELECT body FROM {db.outbox} ORDER BY id")) == [(b"a",), (b"b",)]


def test_nested_block_error_suggests_multi_resource_transaction(db, orm):
    first, second = orm.claim(resource="a"), orm.claim(resource="b")
    with pytest.raises(TypeError, match=r"store\.transaction\(grants, session=session\)"), orm.block(first):
        transfer(orm)
        with orm.block(second):
            pass
    assert db.things == {1: 0}


@only(SyncSession, Asyncio, Django)
def test_lost_commit_response_of_first_job_is_resolved(db, proxy, open_orm):
    orm = open_orm(proxy.port)
    with orm.job(grants()):
        transfer(orm)
        proxy.lose_reply(db.commit)
    assert (proxy.lost, db.things) == (1, {1: -30, 2: 30})


@only(Django)
@pytest.mark.parametrize("chosen", [False, True])
def test_django_test_database_warns_if_receiver_uses_another_database(db, open_orm, stack, chosen):
    name = f"{'ci' if chosen else 'test'}_{db.database if isinstance(db, MariaDB) else db.schema}"
    db.sql(f"CREATE DATABASE {name}")
    stack.callback(db.sql, f"DROP DATABASE {name}")
    orm = open_orm(NAME=name, TEST={"NAME": name if chosen else None})
    with warnings.catch_warnings(action="error"), pytest.raises(RuntimeWarning, match=name), orm.job(grants()):
        pass
    assert db.store.mark("a") is None

    address = db.server.url_at(db.server.port, name) if isinstance(db, MariaDB) else f"{db.server.dsn} dbname={name}"
    with type(db.store)(address) as store:
        store.migrate()
        with store.transaction(grants(), session=orm.session):
            pass


@only(Django, on=MariaDB)
def test_marks_in_other_mysql_database_do_not_warn_outside_tests(db, open_orm, stack):
    db.sql(f"CREATE DATABASE {db.database}_shop")
    stack.callback(db.sql, f"DROP DATABASE {db.database}_shop")
    with open_orm(NAME=f"{db.database}_shop").job(grants()):
        pass
    assert db.store.mark("a").written == 7


@only(Core, SyncSession, Django)
def test_second_block_of_a_grant_is_refused_if_the_store_has_lost_its_claim(db, orm):
    store, grant = db.store, Grant(7)
    for block in (lambda: store.transaction("a", grant), lambda: store.transaction("b", grant, orm.session)):
        with block():
            pass
        db.sql(f"DELETE FROM {'marks' if isinstance(db, Postgres) else 'zkfence_resources'}")
        with pytest.raises(MarkCorrupt), block():
            pytest.fail("the block must not run")


@only(Core, on=MariaDB)
def test_one_grant_can_claim_in_two_databases_whose_engines_have_the_same_url(db, stack):
    grant = Grant(7)
    for server in (db.server, stack.enter_context(LocalMariaDB())):
        with server.connect() as admin, MySQLReceiver(server.url.replace("/test", f"/{db.database}")) as other:
            admin.cursor().execute(f"CREATE DATABASE IF NOT EXISTS {db.database}")
            other.migrate()
        engine = create_engine(
            "mysql+pymysql://", creator=partial(server.connect, autocommit=False), poolclass=NullPool
        )
        with engine.connect() as connection, db.store.transaction("r", grant, connection):
            pass
