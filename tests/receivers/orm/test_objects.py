"""Objects that were loaded or changed before the block."""

# it is the end of a block that raises

# ruff: noqa: PT012  # it is the end of a block that raises

import pickle
from decimal import Decimal

import pytest
from django.db.models import F
from sqlalchemy import select
from sqlalchemy.orm import aliased, contains_eager, selectinload
from sqlalchemy.orm.attributes import flag_modified

from zkfence import LockLost
from zkfence_receivers import ReceiverError, StaleToken

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, Asyncio, Django, SyncSession, Thing, only


@pytest.fixture
def kept(open_orm):
    """A long-lived session that keeps its values, and row 1 with its parts as an earlier job has loaded it."""
    orm = open_orm(expire_on_commit=False)
    thing = orm.get()
    orm.call(lambda _: thing.parts)
    orm.end("commit")
    return orm, thing


def conflict():
    return pytest.raises(ReceiverError, match="since it was loaded")


@only(*SESSIONS)
@pytest.mark.parametrize("error", [LockLost, StaleToken])
def test_a_rejection_discards_pending_changes(db, kept, error):
    (orm, thing), grant = kept, Grant(7)
    handle = orm.claim(grant)
    thing.value = 111
    orm.given.add(Thing(id=2, value=111))
    db.take_over()
    if error is LockLost:
        grant.lost = LockLost("r", "its session has expired")
    with pytest.raises(error), orm.block(handle):
        pytest.fail("it must not begin")
    orm.given.add(Thing(id=3, value=3))
    with orm.block(orm.claim(9, "next job")):
        pass
    assert db.things == {1: 222, 3: 3}


@only(*SESSIONS)
def test_changes_of_a_job_that_was_rejected_outside_a_block_are_not_committed_by_the_next(db, orm):
    orm.given.add(Thing(id=2, value=111))
    db.take_over()
    with pytest.raises(StaleToken):
        orm.claim(7)
    handle = orm.claim(9, "next job")
    with pytest.raises(ReceiverError, match="not rolled back"), orm.block(handle):
        pass
    orm.given.add(Thing(id=3, value=3))
    with orm.block(handle):
        pass
    assert db.things == {1: 222, 3: 3}


@only(*SESSIONS)
def test_outdated_columns_and_collections_are_refreshed_and_stay_readable(db, kept):
    orm, thing = kept
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 1000, 1)")
    db.take_over()
    thing.parts.append(Thing(id=3, value=3))
    with orm.block(orm.claim(9)):
        thing.value += sum(part.value for part in thing.parts)
    orm.end("close")
    assert db.things[1] == thing.value == 1225


@only(SyncSession, Asyncio, on=Postgres)
def test_a_row_that_was_read_before_the_lock_is_refreshed(db, orm):
    thing = orm.get()
    db.take_over()
    with orm.block(orm.claim(9)):
        thing.value += 1
    assert db.things == {1: 223}


@only(*SESSIONS)
def test_a_deleted_row_is_not_served_from_the_session(db, kept):
    orm, _ = kept
    db.take_over("DELETE FROM things")
    with orm.block(orm.claim(9)):
        assert orm.get() is None


@only(*SESSIONS)
@pytest.mark.parametrize("how", ["update", "delete", "detached"])
def test_a_change_that_rests_on_an_outdated_value_is_rejected(db, kept, how):
    orm, thing = kept
    db.take_over("UPDATE things SET value = 1")  # the same result as ours, and still a lost increment
    if how == "update":
        thing.value += 1
    else:
        orm.call(lambda session: (session.delete if how == "delete" else session.expunge)(thing))
    with conflict(), orm.block(orm.claim(9)):
        orm.given.add(thing)
        thing.value += 1
    assert db.things == {1: 1}


@only(*SESSIONS)
def test_pending_changes_that_cannot_lose_an_update_are_committed(db, kept):
    orm, thing = kept
    thing.price = Decimal("1.005")  # the database rounds it
    with orm.block(orm.claim(7)):
        pass
    db.take_over()
    thing.price, thing.value = Decimal(2), Thing.value + 1
    orm.given.add(incomplete := Thing(id=2))
    with orm.block(orm.claim(9)):
        incomplete.value = 2
    assert list(db.sql("SELECT value, price FROM things ORDER BY id")) == [(223, 2), (2, None)]


@only(*SESSIONS)
def test_a_pending_change_is_not_dropped_silently(kept):
    orm, thing = kept
    thing.value = 5
    with pytest.raises(TypeError, match="expire_all"), orm.block(orm.claim()):
        orm.given.expire_all()


@only(*SESSIONS)
def test_a_change_in_place_is_committed_unless_its_value_was_outdated(db, open_orm):
    db.sql("""UPDATE things SET data = '{"n": 0}'""")
    orm = open_orm(expire_on_commit=False)
    handle, thing = orm.claim(7), orm.get()
    orm.end("commit")
    dict.update(thing.data, n=1)  # SQLAlchemy does not notice, as with a plain JSON column
    with orm.block(handle):
        flag_modified(thing, "data")
    assert db.sql("""SELECT id FROM things WHERE CAST(data AS char(20)) = '{"n": 1}'""")
    db.take_over("""UPDATE things SET data = '{"n": 5}'""")
    thing.data["n"] += 1
    with conflict(), orm.block(orm.claim(9)):
        pass
    assert orm.get().data == {"n": 5}


@only(SyncSession)
@pytest.mark.parametrize("method", ["merge", "bulk_save_objects"])
def test_an_outdated_detached_object_is_not_written(db, kept, method):
    orm, thing = kept
    orm.given.expunge(thing)
    db.take_over()
    thing.value += 1
    with conflict(), orm.block(orm.claim(9)):
        getattr(orm.given, method)(thing if method == "merge" else [thing])


@only(SyncSession)
def test_inserted_objects_are_checked_too(db, kept):
    orm, thing = kept
    thing.parts.append(part := Thing(id=2, value=0))
    orm.end("commit")
    db.take_over("UPDATE things SET price = 10")
    with orm.block(orm.claim(9)):
        assert part.price == 10  # the INSERT had left it unset
    db.take_over("UPDATE things SET price = 11", token=10)
    thing.parts.pop()  # deletes the orphan
    with conflict(), orm.block(orm.claim(11)):
        pass


@only(SyncSession)
@pytest.mark.parametrize("how", ["and_", "contains_eager"])
def test_a_filtered_collection_keeps_its_filter(db, open_orm, how):
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 2, 1), (3, 3, 1)")
    orm, part, query = open_orm(expire_on_commit=False), aliased(Thing), select(Thing).filter_by(id=1)
    if how == "and_":
        query = query.options(selectinload(Thing.parts.and_(Thing.value == 2)))
    else:
        query = query.join(part, Thing.parts).where(part.value == 2).options(contains_eager(Thing.parts.of_type(part)))
    thing = orm.given.scalars(query).unique().one()
    orm.end("commit")
    with pytest.warns(RuntimeWarning, match="filter"), orm.block(orm.claim()):
        thing.parts.clear()
    assert set(db.things) == {1, 3}


@only(Django)
@pytest.mark.parametrize("how", ["save", "bulk_update", "upsert", "deleted"])
def test_an_outdated_django_instance_is_not_saved(db, orm, how):
    thing = orm.objects.get()
    db.take_over("DELETE FROM things" if how == "deleted" else "UPDATE things SET value = 222")
    expected = db.things
    with conflict(), orm.block(orm.claim(9)):
        thing.value += 1
        if how == "upsert":
            unique = ["id"] if type(db) is Postgres else None
            orm.objects.bulk_create([thing], update_conflicts=True, update_fields=["value"], unique_fields=unique)
        elif how == "bulk_update":
            orm.objects.bulk_update([thing], ["value"])
        else:
            thing.save()
    assert db.things == expected


@only(Django)
def test_django_saves_that_cannot_lose_an_update_are_committed(db, orm):
    thing = orm.objects.get()
    thing.price, thing.data = Decimal("1.005"), {"seen": (1, 2)}  # the database converts both
    thing.save()
    thing.data["more"] = 1
    with orm.block(orm.claim(7)):
        thing.save()
    db.take_over()
    with orm.block(orm.claim(9)):
        thing.save(update_fields=["price"])
        thing.refresh_from_db(fields=["value"])
        thing.value += 1
        orm.objects.bulk_update([thing], ["value"])
        thing.save()
    db.take_over("UPDATE things SET value = value + 1", token=10)
    with orm.block(orm.claim(11)):
        thing.value = F("value") + 1
        thing.save()
        thing.refresh_from_db(fields=["value"])
    assert db.things == {1: 225}
    db.take_over(token=12)
    with conflict(), orm.block(orm.claim(13)):
        thing.save()


@only(Django, on=Postgres)
def test_a_django_instance_of_unknown_age_gets_a_warning(orm):
    thing = orm.objects.get()
    thing._state = pickle.loads(pickle.dumps(thing._state))  # the model itself is not in an installed app
    with orm.block(orm.claim()), pytest.warns(RuntimeWarning, match="refresh_from_db"):
        thing.save()


@only(Django)
def test_a_blocks_own_updates_and_rolled_back_saves_are_not_conflicts(db, orm):
    thing = orm.objects.get()
    thing.value = 1
    with pytest.raises(LookupError), orm.block(orm.claim(7)):
        thing.save()
        raise LookupError
    with orm.block(orm.claim(8)):
        orm.objects.update(value=2)
        thing.value = 3
        thing.save()
    assert db.things == {1: 3}
