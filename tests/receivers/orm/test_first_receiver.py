"""Creating a process's first receiver, which installs the SQLAlchemy hooks, while other threads use the ORM."""

import pytest

from .tools.databases import Postgres
from .tools.orms import SyncSession
from .tools.programs import only

pytestmark = pytest.mark.slow


@only(SyncSession, on=Postgres)
def test_flush_whose_listener_is_running_succeeds(db, run):
    run("""
        from concurrent.futures import ThreadPoolExecutor
        from sqlalchemy import event

        stores = []

        @event.listens_for(orm.Session, "after_flush")
        def audit(session, context):
            if not stores:
                with ThreadPoolExecutor() as other_request:
                    stores.append(other_request.submit(open_store).result())

        session.add(Thing(id=2, value=2))
        session.commit()
        [store] = stores
        with block(session):
            session.get(Thing, 1).value += 1
    """)
    assert db.things == {1: 1, 2: 2}


@only(SyncSession, on=Postgres)
def test_objects_that_are_used_between_the_hooks_installations_do_not_disable_blocks(db, run):
    run("""
        from sqlalchemy import event

        listen, loaded = event.listen, []

        def listen_then_serve_request(*arguments, **options):
            listen(*arguments, **options)
            event.listen = listen  # the request may add listeners too
            with orm.Session(engine, expire_on_commit=False) as other:
                loaded.append(thing := other.get(Thing, 1))
                thing.value += 1
                other.add(Thing(id=len(loaded) + 1, value=0))
                other.commit()
                other.refresh(thing)
            event.listen = listen_then_serve_request

        event.listen = listen_then_serve_request
        store = open_store()
        event.listen = listen
        assert len(loaded) >= 7
        with block(session):
            session.get(Thing, 1).value = 100
        for thing in loaded:
            thing.value += 1
            with pytest.raises(TypeError, match="inside the block"), orm.Session(engine) as other, block(other):
                other.add(thing)
    """)
    assert db.things[1] == 100


@only(SyncSession, on=Postgres)
def test_list_from_before_the_first_receiver_is_accepted_until_a_member_changes(db, run):
    db.sql("INSERT INTO things (id, value, parent_id) VALUES (2, 2, 1)")
    run("""
        from sqlalchemy import Column, Integer

        Thing.parent_id = Column(Integer)
        Thing.parts = orm.relationship(Thing, primaryjoin=Thing.id == orm.remote(orm.foreign(Thing.parent_id)))
        thing = session.get(Thing, 1)
        [part] = thing.parts
        store = open_store()
        with block(session):
            thing.value = len(thing.parts) + len(part.parts)
        with block(session):
            thing.parts[0].value += 1
        with block(session):
            assert part.parts == []  # it was loaded later
            with pytest.raises(TypeError, match="before any receiver was created"):
                len(thing.parts)
            assert session.get(Thing, 1, populate_existing=True).parts == [part]
    """)
    assert db.things == {1: 1, 2: 3}
