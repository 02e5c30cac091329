"""Fixtures of the drills, which follow documented procedures while workers transfer money."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble

from ..tools.fresh_servers import postgres as postgres
from ..tools.fresh_servers import zookeeper as zookeeper

pytest.register_assert_rewrite("tests.drills.tools")

from .tools.bank import Bank  # noqa: E402
from .tools.ledgers import Ledger, PostgresLedger  # noqa: E402


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    """A dedicated server, because the drills of ZooKeeper restart it and change its data."""
    with LocalEnsemble(durable=False, jvm_options=["-Dznode.container.checkIntervalMs=100"]) as servers:
        yield servers


@pytest.fixture
def bank(ensemble: LocalEnsemble, postgres: str) -> Iterator[Bank]:
    ledger = PostgresLedger(postgres)
    ledger.create()
    bank = Bank(ensemble.hosts, ledger)
    yield bank
    bank.stop()


@pytest.fixture
def cleanup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    """Closes a drill's servers. Its commands run in a temporary directory."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def open_bank(zookeeper: str, cleanup: ExitStack) -> Callable[[Ledger], Bank]:
    """A function that returns a bank on the shared ZooKeeper, for the drills of stores."""

    def open_bank(ledger: Ledger) -> Bank:
        bank = Bank(zookeeper, ledger)
        cleanup.callback(bank.stop)
        return bank

    return open_bank
