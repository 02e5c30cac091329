"""Fixtures that run each test for every combination of database and ORM, unless it is decorated with `only`."""

import contextlib

import pytest

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers.testing import LocalPostgres

from .tools.orms import SETUPS, in_tiers, name_of
from .tools.programs import runner


@pytest.fixture(params=in_tiers(SETUPS), ids=name_of)
def setup(request):
    return request.param


@pytest.fixture(scope="session")
def private_postgres():
    """A server whose settings a test may change."""
    with LocalPostgres(config={"max_prepared_transactions": 2, "wal_level": "replica", "max_wal_senders": 2}) as server:
        yield server


@pytest.fixture
def db(setup, request):
    with contextlib.closing(setup[0](request.getfixturevalue(setup[0].server_fixture))) as database:
        yield database


@pytest.fixture
def stack(db):
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def proxy(db, stack):
    return stack.enter_context(Proxy(db.port))


@pytest.fixture
def open_orm(setup, db, stack):
    def open_orm(*arguments, kind=setup[1], **options):
        return stack.enter_context(contextlib.closing(kind(db, *arguments, **options)))

    return open_orm


@pytest.fixture
def orm(open_orm):
    return open_orm()


@pytest.fixture
def run(db, setup):
    return runner(db, setup)
