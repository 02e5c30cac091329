"""Fixtures that give each example clean server state."""

from collections.abc import Iterator

import psycopg
import pytest

import zkfence
from zkfence_receivers import PostgresReceiver

from ..tools.fresh_servers import postgres as postgres
from ..tools.fresh_servers import redis_server as redis_server
from ..tools.fresh_servers import zookeeper as zookeeper
from ..tools.pages import ROOT


@pytest.fixture
def zk(zookeeper: str) -> Iterator[zkfence.Client]:
    with zkfence.connect(zookeeper, session_timeout=30.0) as client:
        yield client


@pytest.fixture
def other_zk(zookeeper: str) -> Iterator[zkfence.Client]:
    """A second client, representing another worker."""
    with zkfence.connect(zookeeper, session_timeout=30.0) as client:
        yield client


@pytest.fixture
def database(postgres: str) -> str:
    """The DSN of a PostgreSQL database with the tables that the examples need."""
    with psycopg.connect(postgres) as connection:
        connection.execute(PostgresReceiver.migration())
        connection.execute((ROOT / "examples" / "tables.sql").read_text())
    return postgres
