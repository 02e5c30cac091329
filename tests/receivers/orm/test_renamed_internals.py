"""If a library renames a private name, only the features that need it fail, with a clear error and no change.

Each test runs a program on a copy of the library in which the name was replaced everywhere, so the library still works.
"""

import importlib.util
import os
import re
import shutil
from pathlib import Path

import pytest
import sqlalchemy

from .tools.databases import MariaDB, Postgres
from .tools.orms import Django, SyncSession
from .tools.programs import only

pytestmark = pytest.mark.slow


@pytest.fixture
def renamed(tmp_path):
    def renamed(package, name):
        """Return the environment of a process in which ``package`` has renamed ``name``."""
        source = Path(importlib.util.find_spec(package).origin).parent
        shutil.copytree(source, tmp_path / package, copy_function=os.symlink, ignore=shutil.ignore_patterns("contrib"))
        for path in list(tmp_path.rglob("*.py")):
            if name in (text := path.read_text("utf-8")):
                path.unlink()  # writing through the link would change the installed library
                # Keep the names of modules.
                path.write_text(re.sub(rf"(?<!from \.)\b{name}\b", f"{name}_2", text), "utf-8")
        return {"PYTHONPATH": os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])}

    return renamed


@only(SyncSession, on=Postgres)
def test_no_transaction_runs_if_its_mode_cannot_be_set(db, run, renamed):
    program = """
        store = open_store()
        for each in (block(), block(session)):
            with pytest.raises(ReceiverError, match="psycopg, which lacks _begin_statement") as caught, each:
                pytest.fail("the block must not run")
            assert not isinstance(caught.value, RetryableError)
        assert store.mark("r") is None
    """
    run(program, renamed("psycopg", "_begin_statement"))


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize("name", ["wait", "_pipeline", "_num_transactions"])
def test_no_block_gets_a_psycopg_connection_that_could_affect_the_next_block(db, run, renamed, name):
    program = f"""
        import asyncio
        from zkfence_receivers import aio

        async def main():
            other = aio.PostgresReceiver({db.server.dsn!r}, schema={db.schema!r})
            async with other.transaction("r", Stamp(Token(1), op=1)):
                pytest.fail("the block must not run")

        store = open_store()
        for attempt in (lambda: other_holder(111), lambda: asyncio.run(main())):
            with pytest.raises(ReceiverError, match="psycopg, which lacks {name}"):
                attempt()
        store.claim("other", Stamp(Token(1), op=1)).write(b"data")
        with block(session):
            session.get(Thing, 1).value += 1
    """
    run(program, renamed("psycopg", name))
    assert db.things == {1: 1}


@only(SyncSession, on=MariaDB)
@pytest.mark.parametrize("name", ["_sock", "query"])
def test_changed_pymysql_fails_only_blocks(db, run, renamed, name):
    program = f"""
        store = open_store()
        for each in (block(), block(session)):
            with pytest.raises(ReceiverError, match="pymysql, which lacks {name}"), each:
                pytest.fail("the block must not run")
        assert store.mark("r") is None
        handle = store.claim("r", Stamp(Token(9), "lock", "holder", op=1))
        for data in (b"one", b"two"):
            handle.write(data)
            assert handle.read() == data
    """
    run(program, renamed("pymysql", name))


@only(SyncSession, on=Postgres)
@pytest.mark.parametrize(
    ("package", "name"),
    [
        ("asyncpg", "_check_open"),
        ("asyncpg", "_top_xact"),
        ("asyncpg", "_transport"),
        ("sqlalchemy", "_started" if sqlalchemy.__version__.startswith("2.0.") else "_execute_mutex"),
    ],
)
def test_changed_asyncpg_or_adapter_fails_blocks(db, run, renamed, package, name):
    program = f"""
        import asyncio
        from sqlalchemy.ext.asyncio import create_async_engine
        from zkfence_receivers import aio

        async def main():
            store = aio.PostgresReceiver({db.server.dsn!r}, schema={db.schema!r})
            engine = create_async_engine({db.engine_url("asyncpg", None).render_as_string(hide_password=False)!r})
            async with engine.connect() as connection, store.transaction("r", Stamp(Token(1), op=1), connection):
                pytest.fail("the block must not run")

        with pytest.raises(TypeError, match="{package}.*, which lacks {name}"):
            asyncio.run(main())
    """
    run(program, renamed(package, name))


@only(Django, on=Postgres)
@pytest.mark.parametrize("name", ["_for_write", "get_object", "_save_table"])
def test_changed_django_loses_no_update(db, run, renamed, name):
    program = """
        class Thing(Fields): pass

        class Router:
            def db_for_read(self, model, **hints):
                return "replica"

        django.db.connections.databases["replica"] = connection.settings_dict
        django.db.router.routers = [Router()]
        store = open_store()
        thing = Thing.objects.get()
        other_holder(222)
        with pytest.raises((ReceiverError, TypeError), match="version of Django|inside the block"), block(connection):
            Thing.objects.bulk_update([thing], ["value"])
    """
    run(program, renamed("django", name))
    assert db.things == {1: 222}
