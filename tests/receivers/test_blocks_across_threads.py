"""FastAPI may enter a dependency's block in one pool thread, and leave it in another."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from tests.tools.tiers import slow
from zkfence_receivers.conformance import Grant

from .orm.tools.databases import MariaDB, Postgres


@pytest.fixture(params=[Postgres, *slow(MariaDB)])
def db(request):
    with contextlib.closing(request.param(request.getfixturevalue(request.param.server_fixture))) as database:
        yield database


@pytest.mark.parametrize("error", [None, KeyError("the request failed")], ids=["commit", "rollback"])
def test_block_that_ends_in_another_thread_reports_its_outcome_and_frees_its_grants(db, error):
    grants = {"a": Grant(7), "b": Grant(7)}
    with ThreadPoolExecutor(1) as pool:
        block = db.store.transaction(grants)
        connection = pool.submit(copy_context().run, block.__enter__).result()
        connection.cursor().execute("INSERT INTO things (id, value) VALUES (77, 0)")
        assert not copy_context().run(block.__exit__, error and type(error), error, None)
        assert len(db.sql("SELECT id FROM things WHERE id = 77")) == (error is None)
        with db.store.transaction(grants):
            pass
