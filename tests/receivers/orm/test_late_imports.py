"""An ORM that is imported after the receiver was created, as by ``lazy import``, is checked like any other."""

import pytest

from .tools.databases import Postgres
from .tools.orms import Django, SyncSession
from .tools.programs import only

pytestmark = pytest.mark.slow

OPEN_BLOCK = """
    import contextlib, sys

    store, stack = open_store(), contextlib.ExitStack()
    stack.enter_context(block())
    assert not {"sqlalchemy", "django"} & sys.modules.keys()
"""


@only(SyncSession, on=Postgres)
def test_sqlalchemy_that_is_imported_inside_a_block_cannot_write_unfenced(db, run):
    program = """
        with pytest.raises(TypeError, match="not the fenced connection"), stack:
            session.get(Thing, 1).value = 111
            session.commit()
        session.rollback()
        with block(session):
            session.get(Thing, 1).value += 1
    """
    run(program, before_orm=OPEN_BLOCK)
    assert db.things == {1: 1}


@only(Django, on=Postgres)
def test_django_that_is_imported_inside_a_block_cannot_write_unfenced(db, run):
    program = """
        class Thing(Fields): pass

        with pytest.raises(TypeError, match="not the fenced connection"), stack:
            Thing.objects.update(value=111)
        with block(connection):
            Thing.objects.update(value=models.F("value") + 1)
    """
    run(program, before_orm=OPEN_BLOCK)
    assert db.things == {1: 1}


@only(SyncSession, on=Postgres)
def test_query_before_the_first_block_is_recorded(db, run):
    program = """
        thing = session.get(Thing, 1, execution_options={"schema_translate_map": {"tenant": "other"}})
        with pytest.raises(TypeError, match="schema_translate_map"), block(session):
            pytest.fail("the block must not run")
    """
    run(program, before_orm="store = open_store()\n")


@only(SyncSession, on=Postgres)
def test_threads_may_import_the_orm_while_blocks_begin(db, run):
    before_orm = """
        from concurrent.futures import ThreadPoolExecutor

        store = open_store()
        with ThreadPoolExecutor() as pool:
            imports = [pool.submit(__import__, name) for name in ("sqlalchemy", "sqlalchemy.orm")]
            while not all(each.done() for each in imports):
                other_holder(0)
        for each in imports:
            each.result()
    """
    run("with block(session):\n    session.get(Thing, 1).value = 1", before_orm=before_orm)
    assert db.things == {1: 1}
