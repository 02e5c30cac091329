"""A block writes a Django instance only if it is new, or was read in that block."""

# the exception is raised when the block exits

import contextlib
import copy
import pickle
from types import SimpleNamespace

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import InMemoryStorage
from django.db import models, router
from django.db.models.signals import post_init
from django.utils.functional import SimpleLazyObject

from .tools.databases import Grant, Postgres
from .tools.orms import Django, DjangoThing, old_object, only

pytestmark = only(Django, on=Postgres)
UPSERT = {"update_conflicts": True, "update_fields": ["value"], "unique_fields": ["id"]}


class Report(DjangoThing):
    pdf = models.FileField(storage=InMemoryStorage("/", "/"))

    class Meta:
        app_label = "orm"


def unpickled(thing):
    thing._state = pickle.loads(pickle.dumps(thing._state))  # the model's app is not installed, so it has no pickle
    return thing


WRITES = {
    "save": lambda objects, thing: thing.save(),
    "update_fields": lambda objects, thing: thing.save(update_fields=["value"]),
    "delete": lambda objects, thing: thing.delete(),
    "bulk_update": lambda objects, thing: objects.bulk_update(iter([thing]), ["value"]),
    "upsert": lambda objects, thing: objects.bulk_create([thing], **UPSERT),
    "lazy proxy": lambda objects, thing: objects.bulk_update([SimpleLazyObject(lambda: thing)], ["value"]),
}
READS = {
    "get": lambda objects: objects.get(),
    "deferred": lambda objects: objects.only("id").get(),
    "raw": lambda objects: objects.raw("SELECT * FROM things")[0],
    "created": lambda objects: objects.bulk_create([DjangoThing(id=1, value=objects.get().value)], **UPSERT)[0],
}


@pytest.mark.parametrize(("read", "write"), [*(("get", each) for each in WRITES), *((each, "save") for each in READS)])
def test_instance_must_be_read_in_the_block_that_writes_it(db, orm, read, write):
    before = READS[read](orm.objects)
    with orm.job({"r": Grant(7)}):
        earlier = READS[read](orm.objects)
    before.value, earlier.value = before.value + 1, earlier.value + 1
    db.take_over()
    for thing in (before, earlier):
        with old_object(), orm.job({"r": Grant(9)}):
            WRITES[write](orm.objects, thing)
    with orm.job({"r": Grant(9)}):
        thing = READS[read](orm.objects)
        thing.value += 1
        WRITES[write](orm.objects, thing)
    assert db.things == ({} if write == "delete" else {1: 223})
    before.save()  # outside a block, Django behaves as usual
    assert db.things == {1: 1}


@pytest.mark.parametrize(
    "renew", [unpickled, lambda thing: thing._state.__dict__.update(vars(copy.deepcopy(thing._state)))]
)
def test_copying_does_not_make_an_instance_current(orm, renew):
    with orm.job({"r": Grant(7)}):
        thing = orm.objects.get()
    with old_object(), orm.job({"r": Grant(8)}):
        renew(thing)
        thing.save()


@pytest.mark.parametrize("raw", [False, True])
def test_instance_from_an_earlier_query_is_old_although_it_is_built_in_the_block(orm, raw):
    orm.add(0)
    things = (orm.objects.raw("SELECT * FROM things") if raw else orm.objects.all()).iterator()
    orm.claim(1)  # installs the hooks
    next(things)
    with old_object(), orm.job({"r": Grant(9)}):
        next(things).save()
    things.close()


@pytest.mark.parametrize("kept", [None, "field", "annotation"])
def test_refresh_counts_as_a_read_only_if_it_replaces_every_value(db, orm, kept):
    thing = orm.objects.annotate(**{"twice": models.F("value") * 2} if kept == "annotation" else {}).get()
    db.take_over()
    with old_object() if kept else contextlib.nullcontext(), orm.job({"r": Grant(9)}):
        thing.refresh_from_db(fields=["price"] if kept == "field" else None)
        thing.value += 1
        thing.save()
    assert db.things == {1: 222 if kept else 223}


def test_instance_from_another_database_must_be_marked_as_new(db, orm, open_orm, monkeypatch):
    source = open_orm()
    routes = SimpleNamespace(db_for_read=lambda *_, **__: source.alias, db_for_write=lambda *_, **__: orm.alias)
    monkeypatch.setattr(router, "routers", [routes])
    for write in ("save", "upsert"):
        with old_object(), orm.job({"r": Grant(7)}):
            WRITES[write](DjangoThing.objects, thing := DjangoThing.objects.get())
    db.sql("DELETE FROM things")
    with orm.job({"r": Grant(7)}):
        thing._state.adding = True
        thing.save(force_insert=True)
        thing.pk = 2
        thing.save()
    assert db.things == {1: 0, 2: 0}


def test_old_instance_neither_loses_its_file_nor_saves_its_parent(db, orm):
    db.sql("CREATE TABLE orm_report (djangothing_ptr_id integer PRIMARY KEY, pdf text)")
    report = Report.objects.using(orm.alias).create(id=2, value=0, pdf=ContentFile(b"pdf", "a.pdf"))
    for write in (report.pdf.delete, lambda: report.djangothing_ptr.save()):
        with old_object(), orm.job({"r": Grant(7)}):
            write()
    assert report.pdf.storage.open(report.pdf.name).read() == b"pdf"


def test_signal_for_an_object_that_is_not_a_model_is_ignored(db, orm):
    with orm.job({"r": Grant(7)}):
        post_init.send(object, instance=SimpleNamespace())
        orm.add(2)
    assert db.things == {1: 0, 2: 2}
