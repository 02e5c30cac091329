"""SQLAlchemy relationships that refer to one object, and are assigned before a block."""

import pytest
from sqlalchemy import ForeignKey, literal, update
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, SyncSession, conflict, only


class Base(DeclarativeBase):
    pass


class Team(Base):
    __tablename__ = "team"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class Desk(Base):
    __tablename__ = "desk"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    job: Mapped["Job"] = relationship(back_populates="desk")


class Job(Base):
    __tablename__ = "job"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    value: Mapped[int] = mapped_column(default=0)
    team_id: Mapped[int | None] = mapped_column(ForeignKey("team.id"))
    team: Mapped[Team | None] = relationship()
    desk_id: Mapped[int | None] = mapped_column(ForeignKey("desk.id"))
    desk: Mapped[Desk | None] = relationship(back_populates="job")


@pytest.fixture
def orm(open_orm):
    """Return a session that keeps its objects loaded. Teams 1 to 3, desks 1 and 2, and jobs 1 and 2 are unrelated."""

    def create(session):
        Base.metadata.create_all(session.connection())
        session.add_all([Team(id=1), Team(id=2), Team(id=3), Desk(id=1), Desk(id=2), Job(id=1), Job(id=2)])
        session.commit()
        session.expunge_all()

    orm = open_orm(expire_on_commit=False)
    orm.call(create)
    return orm


def load(orm, model, key, *relationships):
    """Read an object and some of its relationships in a separate transaction, as MariaDB requires before a block."""
    instance = orm.call(lambda session: session.get(model, key))
    orm.call(lambda _: [getattr(instance, name) for name in relationships])
    orm.end("commit")
    return instance


def team_of_job(db):
    return db.sql("SELECT team_id FROM job WHERE id = 1")[0][0]


@only(*SESSIONS)
@pytest.mark.parametrize("how", ["pending", "detached", "foreign key expired"])
def test_assigning_an_empty_reference_does_not_overwrite_another_holders(db, orm, how):
    job, ours = load(orm, Job, 1, "team"), load(orm, Team, 2)
    if job.team is None:
        job.team = ours
    if how == "detached":
        orm.end("close")
    elif how == "foreign key expired":
        orm.session.expire(job, ["team_id"])
    db.take_over("UPDATE job SET team_id = 3")
    with conflict(), orm.job({"r": Grant(9)}):
        orm.session.add(job)
    assert team_of_job(db) == 3


@only(*SESSIONS)
def test_assigning_an_empty_one_to_one_does_not_replace_another_holders(db, orm):
    desk, ours = load(orm, Desk, 1, "job"), load(orm, Job, 1)
    if desk.job is None:
        desk.job = ours
    db.take_over("UPDATE job SET desk_id = 1 WHERE id = 2")
    with conflict(), orm.job({"r": Grant(9)}):
        pass
    assert list(db.sql("SELECT id FROM job WHERE desk_id = 1")) == [(2,)]


@only(*SESSIONS)
def test_assigning_a_reference_that_is_still_empty_is_committed(db, orm):
    job, ours = load(orm, Job, 1, "team"), load(orm, Team, 2)
    job.team = ours
    db.take_over("UPDATE job SET value = 222")
    with orm.job({"r": Grant(9)}):
        job.value += 1
    assert list(db.sql("SELECT team_id, value FROM job WHERE id = 1")) == [(2, 223)]


@only(SyncSession, on=Postgres)
def test_assigning_none_to_an_empty_reference_keeps_another_holders(db, orm):
    job = load(orm, Job, 1, "team")
    job.value, job.team = 5, None
    db.take_over("UPDATE job SET team_id = 3")
    with orm.job({"r": Grant(9)}):
        pass
    assert list(db.sql("SELECT team_id, value FROM job WHERE id = 1")) == [(3, 5)]


@only(SyncSession, on=Postgres)
def test_assigning_an_unread_reference_is_not_a_conflict(db, orm):
    db.sql("UPDATE job SET team_id = 1")
    job, ours = load(orm, Job, 1), load(orm, Team, 2)
    orm.session.expire(job)
    job.team = ours
    with orm.job({"r": Grant(7)}):
        pass
    assert team_of_job(db) == 2


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("key", [2, None])
def test_assigning_both_foreign_key_and_reference_of_an_expired_object_is_not_a_conflict(db, orm, key):
    db.sql("UPDATE job SET team_id = 1")
    job, team = load(orm, Job, 1), key and load(orm, Team, key)
    orm.session.expire(job)
    job.team_id, job.team = key, team  # SQLAlchemy records None as the old team
    with orm.job({"r": Grant(7)}):
        pass
    assert team_of_job(db) == key


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["assignment", "update()"])
def test_assigning_a_reference_after_writing_its_foreign_key_is_not_a_conflict(db, orm, how):
    job, ours = load(orm, Job, 1, "team"), load(orm, Team, 2)
    with orm.job({"r": Grant(7)}):
        if how == "assignment":
            job.team_id = 1
        else:
            orm.session.execute(update(Job).values(team_id=1))
    assert job.team is None
    job.team = ours
    with orm.job({"r": Grant(8)}):
        pass
    assert team_of_job(db) == 2


@only(SyncSession, on=Postgres)
@pytest.mark.filterwarnings("ignore:.*noload:DeprecationWarning")
def test_assigning_a_reference_that_never_loads_is_not_a_conflict(db, orm):
    class Separate(DeclarativeBase):
        pass

    class BareTeam(Separate):
        __table__ = Team.__table__

    class BareJob(Separate):
        __table__ = Job.__table__
        team = relationship(BareTeam, lazy=None, overlaps="team")

    db.sql("UPDATE job SET team_id = 1")
    job, ours = load(orm, BareJob, 1, "team"), load(orm, BareTeam, 2)
    orm.session.expire(job, ["team_id"])
    job.team = ours
    with orm.job({"r": Grant(7)}):
        pass
    assert team_of_job(db) == 2


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("how", ["deleted", "SQL expression"])
def test_merge_without_a_known_foreign_key_does_not_undo_another_holders_move(db, orm, how):
    db.sql("UPDATE job SET team_id = 1")
    job, ours = load(orm, Job, 1), load(orm, Team, 2)
    orm.end("close")
    if how == "deleted":
        del job.team_id
    else:
        job.team_id = literal(2)
    job.team = ours
    db.take_over("UPDATE job SET team_id = 3")
    with conflict(), orm.job({"r": Grant(9)}):
        orm.session.merge(job)
    assert team_of_job(db) == 3


@only(SyncSession, on=Postgres)
def test_merge_does_not_take_a_one_to_one_target_from_another_holder(db, orm, open_orm):
    db.sql("UPDATE job SET desk_id = 1 WHERE id = 1")
    reader = open_orm(autoflush=False).session
    job = reader.get(Job, 1)
    job.desk = reader.get(Desk, 2)
    db.take_over("UPDATE job SET desk_id = 2 WHERE id = 2")
    with conflict(), orm.job({"r": Grant(9)}):
        orm.session.merge(job)
    assert dict(db.sql("SELECT id, desk_id FROM job")) == {1: 1, 2: 2}
