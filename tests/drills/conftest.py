"""Fixtures of the drills, which follow documented procedures while workers transfer money."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from zkfence.testing import LocalEnsemble
from zkfence_receivers import PostgresReceiver

from ..tools.fresh_servers import postgres as postgres

pytest.register_assert_rewrite("tests.drills.tools")

from .tools.bank import Bank  # noqa: E402


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    """A dedicated server, because drills restart it and change its data."""
    with LocalEnsemble(durable=False, jvm_options=["-Dznode.container.checkIntervalMs=100"]) as servers:
        yield servers


@pytest.fixture
def bank(ensemble: LocalEnsemble, postgres: str) -> Iterator[Bank]:
    with PostgresReceiver(postgres) as store:
        bank = Bank(ensemble.hosts, store, postgres)
        yield bank
        bank.stop()
