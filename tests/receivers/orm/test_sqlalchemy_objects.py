"""A block writes a SQLAlchemy object only if it is new, was read in that block, or was refreshed as it started."""

# the exception is raised when the block exits

import functools
import pickle
import signal

import pytest
from sqlalchemy import JSON, Column, ForeignKey, Integer, MetaData, Table, TypeDecorator, event, select
from sqlalchemy.ext.mutable import Mutable
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship, with_loader_criteria

from zkfence import LockLost
from zkfence_receivers import ReceiverError, StaleToken

from .tools.databases import Grant, MariaDB, Postgres
from .tools.orms import SESSIONS, SyncSession, Thing, old_object, only

CHANGES = {
    "column": lambda session, thing: setattr(thing, "value", thing.value + 1),
    "JSON": lambda session, thing: thing.data.update(n=1),
    "untracked JSON": lambda session, thing: dict.update(thing.data, n=1),
    "collection": lambda session, thing: thing.parts.append(Thing(id=3, value=3)),
    "orphan": lambda session, thing: thing.parts.pop(),
    "delete": lambda session, thing: session.delete(thing.parts[0]),
}
ATTACHMENTS = {
    "add": lambda session, thing: session.add(thing),
    "unpickled": lambda session, thing: session.add(pickle.loads(pickle.dumps(thing))),
    "cascade": lambda session, thing: session.add(Thing(id=4, value=4, parts=[thing])),
    "delete": lambda session, thing: session.delete(thing),
    "merge": lambda session, thing: session.merge(thing),
    "merge_all": lambda session, thing: getattr(session, "merge_all", lambda each: session.merge(*each))(iter([thing])),
    "bulk_save_objects": lambda session, thing: session.bulk_save_objects([thing]),
}


@pytest.fixture
def orm(db, open_orm):
    db.sql("UPDATE things SET data = %s", '{"n": 0}')
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 2, 1)")
    return open_orm(expire_on_commit=False)


@pytest.fixture
def thing(orm):
    """Row 1 and its parts, loaded in an earlier transaction."""
    thing = orm.get()
    orm.call(lambda _: thing.parts[0].parts)
    orm.end("commit")
    return thing


@only(*SESSIONS)
@pytest.mark.parametrize("change", CHANGES)
def test_change_must_be_made_inside_the_block(db, orm, thing, change):
    orm.call(lambda session: CHANGES[change](session, thing))
    with old_object(), orm.job({"r": Grant(7)}):
        pytest.fail("the block must not run")
    assert db.things == {1: 0, 2: 2}
    with orm.job({"r": Grant(7)}):
        orm.call(lambda session: CHANGES[change](session, session.get(Thing, 1)))
        orm.add(9)
    assert db.things[9] == 9


@only(SyncSession)
@pytest.mark.parametrize("how", ATTACHMENTS)
@pytest.mark.parametrize("other", ["UPDATE things SET value = 222", "DELETE FROM things"])
def test_detached_object_is_not_written(db, orm, thing, how, other):
    orm.end("close")
    db.take_over(other)
    expected = db.things
    with old_object(), orm.job({"r": Grant(9)}):
        ATTACHMENTS[how](orm.session, thing)
    assert db.things == expected


class Tags(TypeDecorator):
    impl, cache_ok = JSON, True

    def process_bind_param(self, value, _):
        return value[0]

    def process_result_value(self, value, _):
        return (value,)  # hashable by its type, but not by its content


class Base(DeclarativeBase):
    pass


class Tagged(Base):
    __tablename__ = "things"
    id, value = mapped_column(Integer, primary_key=True), mapped_column(Integer, default=0)
    data, parent_id = mapped_column(Tags), mapped_column(ForeignKey("things.id"))
    parts = relationship("Tagged", lazy="write_only")


@only(SyncSession)
@pytest.mark.parametrize("change", [lambda each: each.data[0].update(n=1), lambda each: each.parts.add(Tagged(id=3))])
def test_early_change_that_a_refresh_would_drop_is_refused(orm, change):
    tagged = orm.session.get(Tagged, 1)
    orm.end("commit")
    change(tagged)
    with old_object(), orm.job({"r": Grant(7)}):
        pytest.fail("the block must not run")


@only(SyncSession, on=MariaDB)
def test_object_whose_key_was_given_as_text_keeps_its_values(orm):
    with orm.job({"r": Grant(7)}):
        orm.session.add(new := Thing(id="7", value=0, data={}))
        held = new.data
    with orm.job({"r": Grant(8)}):
        assert new.data is held


@only(SyncSession)
def test_object_of_another_session_or_an_earlier_query_is_not_written(db, orm, open_orm):
    with old_object(), orm.job({"r": Grant(7)}):
        orm.session.merge(open_orm().get())
    result = orm.session.scalars(select(Thing))
    orm.end("commit")
    db.take_over()
    with old_object(), orm.job({"r": Grant(9)}):
        result.first().value += 1
    with orm.job({"r": Grant(9)}):
        orm.session.merge(Thing(id=2, value=5))
    assert db.things == {1: 222, 2: 5}


@only(*SESSIONS)
def test_unchanged_objects_are_refreshed_and_stay_readable(db, orm, thing):
    orm.session.add(new := Thing(id=3, value=3))
    with orm.job({"r": Grant(7)}):
        held = thing.parts
    db.take_over("UPDATE things SET value = value + 100, price = 10, parent_id = CASE id WHEN 3 THEN 1 END")
    with orm.job({"r": Grant(9)}):
        assert (thing.parts, new.price) == ([new], 10)  # the INSERT did not set that column
        with pytest.raises(TypeError, match="parts again"):
            held.append(Thing(id=4, value=4))
        thing.value += new.value
    db.take_over("DELETE FROM things WHERE id = 3", token=10)
    with orm.job({"r": Grant(11)}):
        assert orm.get(3) is None
    orm.end("close")
    assert db.things[1] == thing.value == 203


@only(SyncSession)
def test_object_that_was_expunged_can_return_only_to_the_same_block(db, orm):
    with orm.job({"r": Grant(7)}):
        thing = orm.get()
        orm.session.expunge_all()
        thing.value += 1
        orm.session.add(thing)
        orm.session.flush()
        orm.session.expunge_all()
    with old_object(), orm.job({"r": Grant(8)}):
        orm.session.add(thing)
    assert db.things[1] == 1


class Settings(Mutable, dict):
    """Has no ``__getstate__``, so it cannot be pickled once it belongs to an object."""

    @classmethod
    def coerce(cls, key, value):
        return value if value is None or isinstance(value, cls) else cls(value)


class Configured(Base):
    __table__ = Table("things", MetaData(), Column("id", Integer, primary_key=True), Column("data", JSON))


Settings.associate_with_attribute(Configured.data)


@only(SyncSession, on=Postgres)
def test_value_that_cannot_be_pickled_does_not_count_as_changed(db, orm):
    held = orm.session.get(Configured, 1)
    for token in (7, 9):
        with orm.job({"r": Grant(token)}):
            held.data = {"n": held.data["n"] + 1}
        db.take_over("""UPDATE things SET data = '{"n": 5}' WHERE data->>'n' = '1'""", token + 1)
    assert db.sql("SELECT data FROM things WHERE id = 1") == [({"n": 6},)]


@only(*SESSIONS)
@pytest.mark.parametrize("error", [LockLost, StaleToken, "in claim()"])
def test_new_object_of_a_rejected_job_is_not_committed_later(db, orm, error):
    handle = orm.claim(grant := Grant(7))
    orm.session.add(Thing(id=3, value=111))
    db.take_over()
    grant.lost = LockLost("r", "its session has expired") if error is LockLost else None
    if error == "in claim()":
        with pytest.raises(StaleToken):
            orm.claim(7)
        with pytest.raises(ReceiverError, match="not rolled back"), orm.job({"next": Grant(9)}):
            pytest.fail("the block must not run")
    else:
        with pytest.raises(error), orm.block(handle):
            pytest.fail("the block must not run")
    orm.session.add(Thing(id=4, value=4))
    with orm.job({"next": Grant(9)}):
        pass
    assert db.things == {1: 222, 2: 2, 4: 4}


def time_limit(*_):
    raise TimeoutError


def uninstalls_itself(number, frame):
    signal.signal(number, signal.SIG_IGN)
    raise RuntimeError


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(
    "handler", [None, functools.partial(time_limit), uninstalls_itself, signal.default_int_handler]
)
def test_failure_to_copy_a_value_is_ignored_unless_a_signal_handler_caused_it(db, orm, handler, monkeypatch, request):
    orm.claim(1)  # installs the hooks
    request.addfinalizer(
        functools.partial(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handler or signal.SIG_IGN))
    )
    monkeypatch.setattr(pickle, "dumps", lambda _: signal.raise_signal(signal.SIGUSR1) or 1 / 0)
    if handler:
        with pytest.raises((TimeoutError, RuntimeError, KeyboardInterrupt)):
            orm.get()
        monkeypatch.undo()
        orm.end("close")
    with orm.job({"r": Grant(7)}):
        orm.get().value = 5
    assert db.things[1] == 5


def hide_negative(run):
    if run.is_select and not (run.is_column_load or run.is_relationship_load):
        run.statement = run.statement.options(with_loader_criteria(Thing, Thing.value >= 0, propagate_to_loaders=False))


@only(*SESSIONS)
@pytest.mark.parametrize("expires", [False, True])
def test_get_does_not_return_a_held_object_that_a_listener_now_hides(db, open_orm, expires):
    orm = open_orm(expire_on_commit=expires)
    orm.add(2)
    orm.call(lambda session: event.listen(session, "do_orm_execute", hide_negative))
    held = orm.get(1), orm.get(2)
    orm.end("commit")
    db.take_over("UPDATE things SET value = -1 WHERE id = 1")
    with orm.job({"r": Grant(9)}):
        orm.session.add(incomplete := Thing(id=3))  # get() must not flush it
        assert (orm.get(1), orm.get(2)) == (None, held[1])
        incomplete.value, held[1].value = 3, -2
        orm.call(lambda session: session.flush())
        assert orm.get(2) is held[1]  # as in a new session, which has loaded it by now
    assert db.things == {1: -1, 2: -2, 3: 3}
