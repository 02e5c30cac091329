"""Fixture that creates a per-test database for each store that supports an outbox."""

import uuid
from pathlib import Path

import pytest

from .tools.databases import DATABASES, Database


@pytest.fixture(params=DATABASES)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Database:
    name = f"t_{uuid.uuid4().hex[:12]}"
    if request.param == "postgres":
        server = request.getfixturevalue("zkfence_postgres")
        with server.connect(autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {name}")
        address = server.dsn.replace("dbname=postgres", f"dbname={name}")
    elif request.param == "mysql":
        server = request.getfixturevalue("zkfence_mariadb")
        with server.connect() as connection, connection.cursor() as cursor:
            cursor.execute(f"CREATE DATABASE {name}")
        address = server.url_at(server.port, name)
    else:
        address = str(tmp_path / name)
    database = DATABASES[request.param](address)
    database.create()
    return database
