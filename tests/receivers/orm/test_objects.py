"""Objects that were loaded or changed before the block."""

# it is the end of a block that raises

import pickle
from decimal import Decimal

import pytest
from django.db.models import F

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
def test_a_change_in_place_needs_a_value_that_was_loaded_after_the_claim(db, open_orm):
    db.sql("""UPDATE things SET data = '{"n": 0}'""")
    orm = open_orm(expire_on_commit=False)
    handle, thing = orm.claim(7), orm.get()
    orm.end("commit")
    thing.data["n"] += 1
    with orm.block(handle):
        pass
    db.take_over("""UPDATE things SET data = '{"n": 5}'""")
    thing.data["n"] += 1
    with pytest.raises(TypeError, match="in place"), orm.block(orm.claim(9)):
        pass
    assert orm.get().data == {"n": 5}


@only(Django)
@pytest.mark.parametrize("how", ["save", "bulk_update", "deleted"])
def test_an_outdated_django_instance_is_not_saved(db, orm, how):
    thing = orm.objects.get()
    db.take_over("DELETE FROM things" if how == "deleted" else "UPDATE things SET value = 222")
    expected = db.things
    with conflict(), orm.block(orm.claim(9)):
        thing.value += 1
        orm.objects.bulk_update([thing], ["value"]) if how == "bulk_update" else thing.save()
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
    assert db.things == {1: 225}


@only(Django, on=Postgres)
def test_a_django_instance_of_unknown_age_gets_a_warning(orm):
    thing = orm.objects.get()
    thing._state = pickle.loads(pickle.dumps(thing._state))  # the model itself is not in an installed app
    with orm.block(orm.claim()), pytest.warns(RuntimeWarning, match="refresh_from_db"):
        thing.save()
