"""What plain Django accepts must not disable blocks or their checks: unusual uses of signals, keys and bulk writes."""

import types
import uuid

import pytest
from django.db import models
from django.db.models.signals import post_init, post_save, pre_save
from django.utils.functional import SimpleLazyObject

from zkfence_receivers._sql._orm._hooks import DJANGO

from .tools.databases import Grant, Postgres
from .tools.orms import Django, DjangoThing, conflict, only


class Book(DjangoThing):
    class Meta:
        app_label = "orm"


class Film(DjangoThing):
    class Meta:
        app_label = "orm"


class Order(models.Model):
    id = models.UUIDField(primary_key=True)
    state = models.TextField(default="new")

    class Meta:
        app_label = "orm"


@pytest.fixture(autouse=True)
def hooks(orm, monkeypatch):
    orm.claim(1)  # installs the hooks
    monkeypatch.setattr(DJANGO, "failure", None)  # a failure is permanent, so restore this after the test


@only(Django, on=Postgres)
@pytest.mark.parametrize("signal", [pre_save, post_save], ids=["pre_save", "post_save"])
@pytest.mark.parametrize("names", [[], ["using"], ["update_fields"]], ids=str)
def test_save_signal_without_djangos_arguments_is_not_taken_for_a_save(db, orm, signal, names):
    arguments = {name: {"using": orm.alias, "update_fields": None}[name] for name in names}
    thing = orm.objects.get()
    db.take_over()
    signal.send(DjangoThing, instance=thing, created=True, **arguments)
    with orm.job({"r": Grant(9)}):
        signal.send(DjangoThing, instance=thing, created=True, **arguments)
        orm.add(2)
    with conflict(), orm.job({"r": Grant(10)}):
        thing.save()
    assert db.things == {1: 222, 2: 2}


@only(Django, on=Postgres)
@pytest.mark.parametrize("signal", [post_init, pre_save, post_save], ids=["post_init", "pre_save", "post_save"])
def test_signal_for_an_object_that_is_not_a_model_is_ignored(db, orm, signal):
    with orm.job({"r": Grant(7)}):
        signal.send(object)
        signal.send(object, instance=types.SimpleNamespace(), using=orm.alias, update_fields=None)
        orm.add(2)
    assert db.things == {1: 0, 2: 2}


@pytest.fixture
def order(orm):
    """Return an instance that was created with its key as text, as from a JSON message."""
    with orm.session.schema_editor() as editor:
        editor.create_model(Order)
    return Order.objects.using(orm.alias).create(id=str(uuid.uuid4()))


@only(Django)
def test_instance_is_checked_after_validation_has_converted_its_key(db, orm, order):
    order.clean_fields()  # the part of full_clean() that converts values
    assert isinstance(order.pk, uuid.UUID)
    db.take_over("UPDATE orm_order SET state = 'paid'")
    with conflict(), orm.job({"r": Grant(9)}):
        order.save()
    assert list(db.sql("SELECT state FROM orm_order")) == [("paid",)]


@only(Django)
def test_converted_key_is_not_a_conflict(db, orm, order):
    with orm.job({"r": Grant(7)}):
        order.state = "sent"
        order.clean_fields()
        order.save()
    assert list(db.sql("SELECT state FROM orm_order")) == [("sent",)]


@only(Django, on=Postgres)
def test_copy_under_another_key_is_not_a_conflict(db, orm, order):
    db.take_over("UPDATE orm_order SET state = 'paid'")
    order.pk = str(uuid.uuid4())
    with orm.job({"r": Grant(9)}):
        order.save()
    assert db.sql("SELECT state FROM orm_order ORDER BY state") == [("new",), ("paid",)]


@only(Django, on=Postgres)
def test_replacing_an_invalid_key_is_not_an_error(db, orm, order):
    draft = Order(id="not a UUID")
    draft._state.adding, draft.pk = False, order.pk
    draft.state = "sent"
    with orm.job({"r": Grant(7)}):
        draft.save(using=orm.alias)
    assert db.sql("SELECT state FROM orm_order") == [("sent",)]


@only(Django, on=Postgres)
def test_own_bulk_writes_are_not_conflicts(db, orm):
    [thing] = orm.objects.bulk_create([DjangoThing(id=2, value=0)])
    thing.value += 1
    orm.objects.bulk_update([thing], ["value"])
    with orm.job({"r": Grant(7)}):
        thing.value += 1
        orm.objects.bulk_update([thing], ["value"])
    with orm.job({"r": Grant(8)}):
        thing.value += 1
        thing.save()
    assert db.things == {1: 0, 2: 3}


@only(Django)
def test_lazy_proxy_in_bulk_update_is_checked_like_its_instance(db, orm):
    user = SimpleLazyObject(orm.objects.get)
    user.value = 5
    orm.objects.bulk_update([user], ["value"])
    with orm.job({"r": Grant(7)}):
        user.value += 1
        orm.objects.bulk_update([user], ["value"])
    assert db.things == {1: 6}
    db.take_over()
    with conflict(), orm.job({"r": Grant(9)}):
        orm.objects.bulk_update([user], ["value"])
    assert db.things == {1: 222}


@only(Django)
def test_instances_of_different_child_models_are_checked_in_their_parents_bulk_update(db, orm):
    for model in (Book, Film):
        db.sql(f"CREATE TABLE {model._meta.db_table} (djangothing_ptr_id integer PRIMARY KEY)")
    book, film = (model.objects.using(orm.alias).create(id=key, value=0) for key, model in [(2, Book), (3, Film)])
    instances = [book, orm.objects.get(id=1), film]
    with orm.job({"r": Grant(7)}):
        for each in instances:
            each.value += 1
        orm.objects.bulk_update(instances, ["value"])
    db.take_over("UPDATE things SET value = 222 WHERE id = 3")
    with conflict(), orm.job({"r": Grant(9)}):
        orm.objects.bulk_update(instances, ["value"])
    assert db.things == {1: 1, 2: 1, 3: 222}
