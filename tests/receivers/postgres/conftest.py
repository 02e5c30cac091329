"""Fixture that creates a per-test schema on the shared server."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from zkfence_receivers.testing import LocalPostgres

from .tools.bench import Bench


@pytest.fixture
def bench(zkfence_postgres: LocalPostgres) -> Iterator[Bench]:
    with contextlib.closing(Bench(zkfence_postgres)) as bench:
        yield bench
