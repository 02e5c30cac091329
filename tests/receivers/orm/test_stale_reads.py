"""ORM objects whose values were read before the claim, by another session or an earlier query."""

import pytest
from sqlalchemy import select

from .tools.orms import Django, SyncSession, Thing, conflict, only


@only(SyncSession)
@pytest.mark.parametrize("method", ["merge", "bulk_save_objects"])
def test_outdated_object_from_other_session_is_not_written(db, orm, open_orm, method):
    thing = open_orm().get()
    db.take_over()
    thing.value += 1
    with conflict(), orm.block(orm.claim(9)):
        getattr(orm.session, method)(thing if method == "merge" else [thing])
    assert db.things == {1: 222}


@only(SyncSession)
@pytest.mark.parametrize("detached", [False, True])
def test_object_from_old_snapshot_is_not_merged(db, orm, open_orm, detached):
    reader = open_orm(engine_options={"isolation_level": "REPEATABLE READ"})
    reader.get(2)
    db.take_over()
    with conflict(), orm.block(orm.claim(9)):
        thing = reader.get()
        if detached:
            reader.end("close")
        orm.session.merge(thing).value += 1
    assert db.things == {1: 222}


@only(SyncSession)
@pytest.mark.parametrize("known", [False, True])
def test_object_queried_before_claim_is_written_only_if_up_to_date(db, orm, known):
    held = orm.get() if known else None
    outdated = orm.session.scalars(select(Thing))
    orm.end("commit")
    db.take_over()
    with conflict(), orm.block(orm.claim(9)):
        outdated.one().value += 1
    current = orm.session.scalars(select(Thing))
    orm.end("commit")
    with orm.block(orm.claim(10)):
        thing = current.one()
        thing.value += 1
    assert db.things == {1: 223}
    assert held in (None, thing)


@only(Django)
@pytest.mark.parametrize("raw", [False, True])
def test_outdated_instance_from_earlier_iterator_is_not_saved(db, orm, raw):
    orm.add(0)
    things = (orm.objects.raw("SELECT * FROM things ORDER BY id") if raw else orm.objects.order_by("id")).iterator()
    next(things)
    db.take_over()
    with conflict(), orm.block(orm.claim(9)):
        thing = next(things)
        thing.value += 1
        thing.save()
    things.close()
    assert db.things == {0: 0, 1: 222}
