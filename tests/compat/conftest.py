"""Fixtures that restore stores from the dumps of earlier releases."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from obstore.store import MemoryStore

from zkfence_receivers.testing import LocalRedis

from ..receivers.object_store.tools.google import google
from .tools import places


@pytest.fixture(scope="module")
def redis() -> Iterator[LocalRedis]:
    with LocalRedis() as server:  # dedicated server, because loading a dump replaces all keys
        yield server


@pytest.fixture
def google_store():
    with google() as server:
        yield server.store()


@pytest.fixture
def place(stored: Path, request: pytest.FixtureRequest, tmp_path: Path) -> places.Place:
    """A store restored from the dump file ``stored``."""
    place: places.Place
    match stored.stem:
        case "redis":
            place = places.Redis(request.getfixturevalue("redis"))
        case "postgres":
            place = places.Postgres(request.getfixturevalue("zkfence_postgres"))
        case "mysql":
            place = places.MySQL(request.getfixturevalue("zkfence_mariadb"))
        case "s3":
            place = places.S3(request.getfixturevalue("zkfence_s3"))
        case "google":
            place = places.Objects(request.getfixturevalue("google_store"))
        case "etags":
            place = places.Objects(MemoryStore())
        case "sqlite":
            place = places.Sqlite(tmp_path / "store.db")
        case _:
            place = places.Files(tmp_path / "store")
    place.load(stored.read_bytes())
    return place
