"""Fixtures of the drills, which follow documented procedures while workers transfer money."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble

from ..receivers.redis.tools.wire import valkey
from ..tools.fresh_servers import postgres as postgres
from ..tools.fresh_servers import zookeeper as zookeeper
from .tools.bank import Bank
from .tools.ledgers import Ledger, PostgresLedger
from .tools.new_servers import ZooKeeper


@pytest.fixture(scope="module")
def new_zookeeper():
    with ExitStack() as stack:
        yield ZooKeeper(stack)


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


@pytest.fixture(params=["redis", "valkey"])
def executable(request):
    return valkey() if request.param == "valkey" else os.environ.get("ZKFENCE_REDIS_SERVER")


@pytest.fixture
def bucket(zkfence_s3, zkfence_namespace, tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("AWS_", "RCLONE_"))]:
        monkeypatch.delenv(name)
    for name, value in {"TYPE": "s3", "PROVIDER": "SeaweedFS", "ENDPOINT": zkfence_s3.url}.items():
        monkeypatch.setenv(f"RCLONE_CONFIG_S3_{name}", value)
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.setenv(f"RCLONE_CONFIG_S3_{name}", "anyone")
        monkeypatch.setenv(f"AWS_{name}", "anyone")
    monkeypatch.setenv("RCLONE_CONFIG", str(tmp_path / "rclone.conf"))
    monkeypatch.setenv("AWS_ENDPOINT_URL", zkfence_s3.url)
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    with closing(zkfence_s3.client()) as client:
        client.create_bucket(Bucket=zkfence_namespace.strip("/"))
    return f"s3:/{zkfence_namespace}"
