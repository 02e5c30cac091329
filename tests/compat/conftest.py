"""Fixtures for the sources of earlier releases, and for stores restored from their dumps."""

from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from obstore.store import MemoryStore

from zkfence_receivers.testing import LocalRedis

from ..receivers.object_store.tools.google import google
from .tools import places
from .tools.baselines import sources_of


@pytest.fixture(scope="session")
def old_sources(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A function that returns a release's sources. Tests share them, so that each module is compiled only once."""
    return cache(lambda release: sources_of(release, tmp_path_factory.mktemp("old")))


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
