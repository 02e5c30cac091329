"""ORM objects that were loaded or modified before the fenced transaction."""


# ruff: noqa: PT012  # the exception is raised when the block exits

import pickle
from decimal import Decimal
from types import SimpleNamespace

import pytest
from django.db import connections, models, router
from django.db.models import F
from django.db.models.sql.compiler import SQLCompiler
from sqlalchemy import select
from sqlalchemy.orm import aliased, contains_eager, selectinload, with_loader_criteria
from sqlalchemy.orm.attributes import flag_modified, set_committed_value

from zkfence import LockLost
from zkfence_receivers import ReceiverError, StaleToken

from .tools.databases import Grant, Postgres
from .tools.orms import SESSIONS, Asyncio, Django, SyncSession, Thing, conflict, only


@pytest.fixture
def preloaded(open_orm):
    """Return a session with ``expire_on_commit=False`` and the object for row 1.

    The object and its parts were loaded in an earlier transaction.
    """
    orm = open_orm(expire_on_commit=False)
    thing = orm.get()
    orm.call(lambda _: thing.parts)
    orm.end("commit")
    return orm, thing


@only(*SESSIONS)
@pytest.mark.parametrize("error", [LockLost, StaleToken])
def test_rejection_discards_pending_changes(db, preloaded, error):
    (orm, thing), grant = preloaded, Grant(7)
    handle = orm.claim(grant)
    thing.value = 111
    orm.session.add(Thing(id=2, value=111))
    db.take_over()
    if error is LockLost:
        grant.lost = LockLost("r", "its session has expired")
    with pytest.raises(error), orm.block(handle):
        pytest.fail("the block must not run")
    orm.session.add(Thing(id=3, value=3))
    with orm.block(orm.claim(9, "next job")):
        pass
    assert db.things == {1: 222, 3: 3}


@only(*SESSIONS)
def test_pending_changes_of_rejected_claim_are_not_committed_later(db, orm):
    orm.session.add(Thing(id=2, value=111))
    db.take_over()
    with pytest.raises(StaleToken):
        orm.claim(7)
    handle = orm.claim(9, "next job")
    with pytest.raises(ReceiverError, match="not rolled back"), orm.block(handle):
        pass
    orm.session.add(Thing(id=3, value=3))
    with orm.block(handle):
        pass
    assert db.things == {1: 222, 3: 3}


@only(*SESSIONS)
def test_outdated_columns_and_collections_are_refreshed_and_stay_readable(db, preloaded):
    orm, thing = preloaded
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 1000, 1)")
    db.take_over()
    thing.parts.append(Thing(id=3, value=3))
    with orm.block(orm.claim(9)):
        thing.value += sum(part.value for part in thing.parts)
    orm.end("close")
    assert db.things[1] == thing.value == 1225


@only(SyncSession, Asyncio, on=Postgres)
def test_row_read_before_claim_is_refreshed(db, orm):
    thing = orm.get()
    db.take_over()
    with orm.block(orm.claim(9)):
        thing.value += 1
    assert db.things == {1: 223}


@only(*SESSIONS)
def test_deleted_row_is_not_served_from_identity_map(db, preloaded):
    orm, _ = preloaded
    db.take_over("DELETE FROM things")
    with orm.block(orm.claim(9)):
        assert orm.get() is None


@only(*SESSIONS)
@pytest.mark.parametrize("how", ["update", "delete", "detached"])
def test_change_based_on_outdated_value_is_rejected(db, preloaded, how):
    orm, thing = preloaded
    # The other holder writes the same value that we will write, but this is still a lost update.
    db.take_over("UPDATE things SET value = 1")
    if how == "update":
        thing.value += 1
    else:
        orm.call(lambda session: (session.delete if how == "delete" else session.expunge)(thing))
    with conflict(), orm.block(orm.claim(9)):
        orm.session.add(thing)
        thing.value += 1
    assert db.things == {1: 1}


@only(*SESSIONS)
def test_non_conflicting_pending_changes_are_committed(db, preloaded):
    orm, thing = preloaded
    thing.price = Decimal("1.005")  # The database rounds this value.
    with orm.block(orm.claim(7)):
        pass
    db.take_over()
    thing.price, thing.value = Decimal(2), Thing.value + 1
    orm.session.add(incomplete := Thing(id=2))
    with orm.block(orm.claim(9)):
        incomplete.value = 2
    assert list(db.sql("SELECT value, price FROM things ORDER BY id")) == [(223, 2), (2, None)]


@only(*SESSIONS)
def test_pending_change_is_not_dropped_silently(preloaded):
    orm, thing = preloaded
    thing.value = 5
    with pytest.raises(TypeError, match="expire_all"), orm.block(orm.claim()):
        orm.session.expire_all()


@only(*SESSIONS)
def test_in_place_mutation_is_committed_unless_outdated(db, open_orm):
    db.sql("""UPDATE things SET data = '{"n": 0}'""")
    orm = open_orm(expire_on_commit=False)
    handle, thing = orm.claim(7), orm.get()
    orm.end("commit")
    dict.update(thing.data, n=1)  # Bypass change tracking, as with a plain JSON column.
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
def test_outdated_detached_object_is_not_written(db, preloaded, method):
    orm, thing = preloaded
    orm.session.expunge(thing)
    db.take_over()
    thing.value += 1
    with conflict(), orm.block(orm.claim(9)):
        getattr(orm.session, method)(thing if method == "merge" else [thing])


@only(SyncSession)
def test_inserted_objects_are_checked_for_conflicts(db, preloaded):
    orm, thing = preloaded
    thing.parts.append(part := Thing(id=2, value=0))
    orm.end("commit")
    db.take_over("UPDATE things SET price = 10")
    with orm.block(orm.claim(9)):
        assert part.price == 10  # The INSERT did not set this column.
    db.take_over("UPDATE things SET price = 11", token=10)
    thing.parts.pop()  # Deletes the orphan.
    with conflict(), orm.block(orm.claim(11)):
        pass


@only(SyncSession)
@pytest.mark.parametrize("how", ["and_", "contains_eager", "expired"])
def test_filtered_collection_keeps_its_filter(db, open_orm, how):
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 2, 1), (3, 3, 1)")
    orm, part, query = open_orm(expire_on_commit=False), aliased(Thing), select(Thing).filter_by(id=1)
    if how == "expired":
        query = query.options(with_loader_criteria(Thing, Thing.value <= 2))
    elif how == "and_":
        query = query.options(selectinload(Thing.parts.and_(Thing.value == 2)))
    else:
        query = query.join(part, Thing.parts).where(part.value == 2).options(contains_eager(Thing.parts.of_type(part)))
    thing = orm.session.scalars(query).unique().one()
    if how == "expired":
        orm.session.expire(thing)
        set_committed_value(thing, "id", 1)  # so that only the collection is loaded again
        assert len(thing.parts) == 1
    orm.end("commit")
    with pytest.warns(RuntimeWarning, match="filter"), orm.block(orm.claim()):
        thing.parts.clear()
    assert set(db.things) == {1, 3}


@only(Django)
@pytest.mark.parametrize("how", ["save", "bulk_update", "upsert", "positional upsert", "deleted"])
def test_outdated_django_instance_is_not_saved(db, orm, how):
    thing = orm.objects.get()
    db.take_over("DELETE FROM things" if how == "deleted" else "UPDATE things SET value = 222")
    expected = db.things
    with conflict(), orm.block(orm.claim(9)):
        thing.value += 1
        unique = ["id"] if isinstance(db, Postgres) else None
        if how == "upsert":
            fields = iter(["price", "value"])
            orm.objects.bulk_create([thing], update_conflicts=True, update_fields=fields, unique_fields=unique)
        elif how == "positional upsert":
            orm.objects.bulk_create([thing], None, False, True, ["value"], unique)
        elif how == "bulk_update":
            orm.objects.bulk_update([thing], ["value"])
        else:
            thing.save()
    assert db.things == expected


@only(Django, on=Postgres)
def test_django_instance_refreshed_during_claim_is_checked(db, orm):
    thing, handles = orm.objects.get(), []

    def claim_after_query(execute, *query):
        execute(*query)
        db.take_over()
        handles.append(orm.claim(9))

    with connections[orm.objects.db].execute_wrapper(claim_after_query):
        thing.refresh_from_db()
    thing.value += 1
    with conflict(), orm.block(*handles):
        thing.save()
    assert db.things == {1: 222}


@only(Django, on=Postgres)
@pytest.mark.parametrize("collection", [list, iter])
def test_partial_refresh_makes_only_its_fields_safe_to_save(db, orm, collection):
    thing = orm.objects.get()
    db.take_over("UPDATE things SET value = 222, price = 10")
    handle = orm.claim(9)
    with orm.block(handle):
        thing.refresh_from_db(fields=collection(["price"]))
        thing.price += 1
        thing.save(update_fields=["price"])
    with conflict(), orm.block(handle):
        thing.save()
    assert db.sql("SELECT value, price FROM things") == [(222, 11)]


@pytest.fixture(params=["FETCH_ONE", "FETCH_PEERS"] if hasattr(models, "FETCH_PEERS") else ["default"])
def deferring(request, orm):
    """Return a query for two rows with deferred fields, in each fetch mode that loads them (from Django 6.1 on)."""
    orm.add(2)
    query = orm.objects.only("id").order_by("id")
    return query if request.param == "default" else query.fetch_mode(getattr(models, request.param))


@only(Django, on=Postgres)
def test_deferred_field_that_was_fetched_before_the_claim_is_checked(db, orm, deferring):
    for thing in deferring:
        thing.value += 1
    db.take_over("UPDATE things SET value = 222")
    handle = orm.claim(9)
    for thing in deferring:
        with conflict(), orm.block(handle):
            thing.save()
    assert db.things == {1: 222, 2: 222}


@only(Django, on=Postgres)
def test_deferred_field_that_was_fetched_in_a_block_is_safe_until_it_changes(db, orm, deferring):
    first, second = deferring
    second.refresh_from_db(fields=["value"])
    second.value += 1  # fetching the peer's field must not record this as the stored value
    db.take_over()
    with orm.block(orm.claim(9)):
        first.value += 1
        assert first.price is second.price is None
        orm.objects.bulk_update([first, second], ["value"])
    db.take_over("UPDATE things SET price = 10", token=10)
    with pytest.raises(ReceiverError, match=r"loaded \(price\)"), orm.block(orm.claim(11)):
        second.save()
    assert db.things == {1: 223, 2: 3}


@only(Django, on=Postgres)
def test_bulk_upsert_is_checked_if_reads_are_routed_to_a_replica(db, orm, open_orm, monkeypatch):
    replica, objects = open_orm(), orm.objects.model.objects
    routes = SimpleNamespace(db_for_read=lambda *_, **__: replica.alias, db_for_write=lambda *_, **__: orm.alias)
    monkeypatch.setattr(router, "routers", [routes])
    thing = objects.get()
    db.take_over()
    thing.value += 1
    with conflict(), orm.block(orm.claim(9)):
        objects.bulk_create([thing], update_conflicts=True, update_fields=["value"], unique_fields=["id"])
    assert db.things == {1: 222}


@only(Django, on=Postgres)
def test_query_cache_does_not_hide_a_conflict(db, orm, monkeypatch):
    cache, execute = {}, SQLCompiler.execute_sql

    def cached(self, *arguments, **options):  # like django-cachalot
        result = execute(self, *arguments, **options)
        return cache.setdefault(self.as_sql(), result) if type(self).__name__ == "SQLCompiler" else result

    monkeypatch.setattr(SQLCompiler, "execute_sql", cached)
    thing = orm.objects.get()
    with orm.block(orm.claim(7)):
        thing.save()
    db.take_over()
    with conflict(), orm.block(orm.claim(9)):
        thing.save()
    assert db.things == {1: 222}


@only(Django)
def test_non_conflicting_django_saves_are_committed(db, orm):
    thing = orm.objects.get()
    thing.price, thing.data = Decimal("1.005"), {"seen": (1, 2)}  # The database converts both values.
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


@only(Django)
def test_bulk_created_django_instance_is_compared_with_inserted_values(db, orm):
    thing = orm.objects.model(id=2, value=0)
    thing.value = 2
    orm.objects.bulk_create([thing])
    with orm.block(orm.claim()):
        thing.value += 1
        thing.save()
    assert db.things == {1: 0, 2: 3}


@only(Django, on=Postgres)
def test_django_instance_with_unknown_load_time_warns(orm):
    thing = orm.objects.get()
    thing._state = pickle.loads(pickle.dumps(thing._state))  # The model cannot be pickled, as its app is not installed.
    with orm.block(orm.claim()), pytest.warns(RuntimeWarning, match="refresh_from_db"):
        thing.save()


@only(Django)
def test_own_updates_and_rolled_back_saves_are_not_conflicts(db, orm):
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
