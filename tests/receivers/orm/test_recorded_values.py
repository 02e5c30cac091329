"""The values that zkfence records when SQLAlchemy flushes or loads an object with a less common mapping."""

import uuid
from unittest.mock import Mock

import pytest
from sqlalchemy import JSON, ForeignKey, case, event
from sqlalchemy.orm import DeclarativeBase, Mapped, UOWTransaction, mapped_column, relationship
from sqlalchemy.orm.attributes import flag_modified, set_committed_value

from zkfence_receivers import ReceiverError
from zkfence_receivers._sql._orm._hooks import SQLALCHEMY

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, SyncSession, only


class Base(DeclarativeBase):
    pass


class Page(Base):
    __tablename__ = "things"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    value: Mapped[int] = mapped_column(default=0)
    parent_id: Mapped[int | None] = mapped_column(ForeignKey("things.id"))
    parent: Mapped["Page"] = relationship(remote_side=id, post_update=True)  # written by a second statement


class Ticket(Base):
    __tablename__ = "ticket"
    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    parent_id: Mapped[uuid.UUID | None] = mapped_column(ForeignKey("ticket.id"))
    parent: Mapped["Ticket"] = relationship(remote_side=id)
    settings: Mapped[dict | None] = mapped_column(JSON(none_as_null=True))


@event.listens_for(Ticket, "load")
def default_settings(ticket, _):
    if ticket.settings is None:
        set_committed_value(ticket, "settings", {})


class Item(Base):
    __tablename__ = "item"
    id: Mapped[int] = mapped_column(primary_key=True)
    size: Mapped[int] = mapped_column(default=1)
    __mapper_args__ = {"polymorphic_on": case((size > 5, "large"), else_="small"), "polymorphic_identity": "small"}  # noqa: RUF012


@pytest.fixture
def orm(open_orm):
    orm = open_orm(expire_on_commit=False)
    orm.call(lambda session: Base.metadata.create_all(session.connection()))
    orm.end("commit")
    return orm


def insert_with_post_update(orm):
    with orm.job({"r": Grant(7)}):
        orm.session.add(page := Page(id=2, parent=Page(id=3)))
    return page


@only(*SESSIONS)
def test_foreign_key_of_a_post_update_is_not_a_conflict(db, orm):
    page = insert_with_post_update(orm)
    with orm.job({"r": Grant(8)}):
        page.value = 5
    assert list(db.sql("SELECT value, parent_id FROM things WHERE id = 2")) == [(5, 3)]


@only(*SESSIONS)
def test_foreign_key_of_a_post_update_is_refreshed_after_another_holder_clears_it(db, orm):
    page = insert_with_post_update(orm)
    parent = page.parent
    db.take_over("UPDATE things SET parent_id = NULL")
    with orm.job({"r": Grant(9)}):
        assert page.parent_id is None
        page.parent = parent
    assert list(db.sql("SELECT parent_id FROM things WHERE id = 2")) == [(3,)]


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("context", [None, Mock(spec=UOWTransaction)], ids=["None", "Mock"])
def test_flush_event_that_other_code_sends_does_not_disable_blocks(db, orm, monkeypatch, context):
    orm.claim(1)  # installs the hooks
    monkeypatch.setattr(SQLALCHEMY, "failure", None)  # a failure is permanent, so restore this after the test
    orm.session.dispatch.after_flush(orm.session, context)
    with orm.job({"r": Grant(7)}):
        orm.add(2)
    assert db.things == {1: 0, 2: 2}


@only(SyncSession, on=Postgres)
def test_uuid_foreign_key_is_checked_after_flag_modified(db, orm):
    first, ours, theirs = (uuid.UUID(int=each) for each in (1, 2, 3))
    with orm.job({"r": Grant(7)}):
        orm.session.add_all([Ticket(id=ours), Ticket(id=theirs), Ticket(id=first, parent_id=first)])
    orm.end("close")
    ticket = orm.session.get(Ticket, first)
    ticket.parent_id = ours
    flag_modified(ticket, "parent_id")  # discards SQLAlchemy's record of the old value
    db.take_over(f"UPDATE ticket SET parent_id = '{theirs}', settings = '{{}}'")
    with pytest.raises(ReceiverError, match=r"loaded \(parent_id\)"), orm.job({"r": Grant(9)}):
        pass
    assert db.sql("SELECT DISTINCT parent_id FROM ticket") == [(theirs,)]


@only(SyncSession, on=Postgres)
def test_value_that_a_load_listener_substitutes_for_null_is_kept(db, orm):
    with orm.job({"r": Grant(7)}):
        orm.session.add(Ticket(id=(key := uuid.uuid4())))
    orm.end("close")
    ticket = orm.session.get(Ticket, key)
    with orm.job({"r": Grant(8)}):
        assert ticket.settings == {}
    ticket.settings = {"theme": "dark"}
    with orm.job({"r": Grant(9)}):
        pass
    assert db.sql("SELECT settings FROM ticket") == [({"theme": "dark"},)]


@only(*SESSIONS)
def test_inserted_object_whose_discriminator_is_an_expression_is_not_a_conflict(db, orm):
    with orm.job({"r": Grant(7)}):
        orm.session.add(item := Item(id=1))
    with orm.job({"r": Grant(8)}):
        item.size = 2
    assert list(db.sql("SELECT size FROM item")) == [(2,)]
