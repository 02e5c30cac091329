"""Fixture that creates a per-test database on the shared server."""

import contextlib
from collections.abc import Iterator

import pytest

from zkfence_receivers.testing import LocalMariaDB

from .tools.bench import Bench


@pytest.fixture
def bench(zkfence_mariadb: LocalMariaDB) -> Iterator[Bench]:
    with contextlib.closing(Bench(zkfence_mariadb)) as bench:
        yield bench
