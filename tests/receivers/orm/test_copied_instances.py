"""A Django instance can be copied from another database, but one from a replica does not restore a deleted row."""

from types import SimpleNamespace

import pytest
from django.db import router

from zkfence_receivers import ReceiverError

from .tools.databases import Postgres
from .tools.orms import Django, only

pytestmark = only(Django, on=Postgres)
ADVICE = r"has no row in the fenced one.*restores a deleted row.*_state\.adding = True, and save it with force_insert"


def needs_tenant(*_, **__):
    raise LookupError("no tenant is active")


@pytest.fixture
def source(open_orm):
    return open_orm()


@pytest.fixture
def thing(db, source):
    """An instance from another alias, whose row is missing from the fenced database."""
    loaded = source.objects.get()
    db.sql("DELETE FROM things")
    return loaded


@pytest.fixture
def rules(orm, source, monkeypatch):
    """A router for which the source is a replica."""
    rules = SimpleNamespace(
        db_for_write=lambda *_, **__: orm.alias,
        allow_relation=lambda one, other, **_: {one._state.db, other._state.db} == {orm.alias, source.alias},
    )
    monkeypatch.setattr(router, "routers", [rules])
    return rules


def test_instance_from_a_replica_is_saved_only_if_it_is_marked_as_new(db, orm, source, thing, rules):
    with pytest.raises(ReceiverError, match=ADVICE), orm.block(orm.claim(7)):
        thing.save()
    assert (db.things, thing._state.db) == ({}, source.alias)
    thing._state.adding = True
    with orm.block(orm.claim(8)):
        thing.save(force_insert=True)
    assert db.things == {1: 0}


@pytest.mark.parametrize("method", ["allow_relation", "db_for_write"])
@pytest.mark.parametrize("rule", [lambda *_, **__: None, needs_tenant], ids=["no opinion", "raises"])
def test_instance_is_copied_with_a_warning_under_other_routers(db, orm, thing, rules, method, rule):
    setattr(rules, method, rule)
    with orm.block(orm.claim()), pytest.warns(RuntimeWarning, match=ADVICE):
        thing.save(using=orm.alias)
    assert db.things == {1: 0}


@pytest.mark.parametrize("setting", [{"NAME": "archive"}, {"ZKFENCE_UNFENCED": True}], ids=["name", "unfenced"])
def test_instance_from_an_unrelated_database_is_copied_without_a_warning(db, orm, source, thing, rules, setting):
    source.session.settings_dict.update(setting)
    with orm.block(orm.claim()):
        thing.save()
    assert db.things == {1: 0}
