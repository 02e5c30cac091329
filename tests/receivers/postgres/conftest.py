"""Fixtures for the tests that use a per-test schema on the shared server."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

from zkfence_receivers._postgres._settings import PostgresSettings
from zkfence_receivers._postgres._steps import Statement
from zkfence_receivers.testing import LocalPostgres

from .tools.bench import Bench


@pytest.fixture
def bench(zkfence_postgres: LocalPostgres) -> Iterator[Bench]:
    with contextlib.closing(Bench(zkfence_postgres)) as bench:
        yield bench


@pytest.fixture
def long_timeouts_after_termination(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply a receiver's short timeouts only until it terminates a stalled holder, because the rest must succeed."""
    terminate_stalled = PostgresSettings.terminate_stalled

    def terminate_and_extend(settings: PostgresSettings, *arguments: Any) -> Statement:
        statement = terminate_stalled(settings, *arguments)
        settings.lock_timeout, settings.idle_timeout = 70.0, 60.0
        return statement

    monkeypatch.setattr(PostgresSettings, "terminate_stalled", terminate_and_extend)
