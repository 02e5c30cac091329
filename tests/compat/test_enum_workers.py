"""A program whose names are members of a ``(str, Enum)`` class runs on 0.5.2 and the current version side by side."""

import os
import subprocess
import sys
from contextlib import ExitStack
from enum import Enum
from subprocess import PIPE

import pytest

import zkfence
from tests.tools.programs import Program
from zkfence_receivers import MySQLReceiver, TransactionEnded

from ..receivers.object_store.tools.google import google
from .tools import places
from .tools.baselines import COMPAT, TOP, environment_for

PROGRAM = str(COMPAT / "0.5.2/programs/enums.py")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def versions(old_sources, zkfence_ensemble, zkfence_namespace, monkeypatch):
    monkeypatch.setenv("ZKFENCE_ZK", zkfence_ensemble.hosts)
    monkeypatch.setenv("ZKFENCE_NAMESPACE", zkfence_namespace)
    monkeypatch.setenv("ZKFENCE_SESSION_TIMEOUT", "30s")
    old = environment_for(old_sources("0.5.2"))["PYTHONPATH"]
    return {"old": {"PYTHONPATH": f"{old}:{TOP}"}, "new": {"PYTHONPATH": str(TOP)}}


@pytest.fixture
def address(kind, request, versions, stack, tmp_path, monkeypatch):
    fixture = request.getfixturevalue
    match kind.split():
        case ["postgres" | "mysql"]:
            is_mysql = kind == "mysql"
            place = (
                places.MySQL(fixture("zkfence_mariadb")) if is_mysql else places.Postgres(fixture("zkfence_postgres"))
            )
            place.make()
            return place.url
        case ["redis"]:
            return fixture("redis").url
        case ["google"]:
            return str(stack.enter_context(google()).server_port)
        case ["s3"]:
            server = fixture("zkfence_moto")
            for name, value in {"ACCESS_KEY_ID": "any", "SECRET_ACCESS_KEY": "any", "ENDPOINT_URL": server.url}.items():
                monkeypatch.setenv(f"AWS_{name}", value)
            return server.bucket
        case ["http", version]:
            gateway = Program([PROGRAM, "gateway", ""], tmp_path, versions[version], tmp_path / "log")
            url = stack.enter_context(gateway).wait_for(r"http://\S+")[0]
            assert gateway.log.count("the gateway key is an enum member") == (version == "new")
            return url
    return "store"


@pytest.fixture
def start(kind, address, versions, stack, tmp_path):
    def start(version):
        command, environment = [sys.executable, PROGRAM, kind.split()[0], address], os.environ | versions[version]
        return stack.enter_context(
            subprocess.Popen(command, stdin=PIPE, stdout=PIPE, cwd=tmp_path, env=environment, text=True)
        )

    return start


def run(command, *workers):
    for worker in workers:
        print(command, file=worker.stdin, flush=True)
    return [worker.stdout.readline().strip() for worker in workers]


@pytest.mark.parametrize(
    "kind", ["files", "sqlite", "redis", "postgres", "mysql", "s3", "google", "http old", "http new"]
)
def test_versions_share_data_and_reject_each_others_stale_writes(start):
    old = start("old")
    assert run("add", old) == ["1"]
    new = start("new")
    assert run("add", new) + run("write late", old) == ["2", "StaleToken"]
    assert run("add", old) + run("write late", new) == ["3", "StaleToken"]
    assert sorted(map(int, run("add", *[old, new] * 10))) == list(range(4, 24))


@pytest.mark.parametrize("kind", ["mysql"])
def test_old_claim_waits_for_a_new_mysql_block_that_ended_its_transaction(start, address):
    old, names = start("old"), Enum("Name", {"LOCK": "report", "RESOURCE": "daily/report"}, type=str)
    assert run("add", old) == ["1"]
    with zkfence.connect() as zk, zkfence.FencedLock(zk, names.LOCK) as grant:
        stamp = grant.stamp(names.RESOURCE)
    with MySQLReceiver(address, idle_timeout=60, lock_timeout=70) as store:
        block = store.transaction(names.RESOURCE, stamp)
        with pytest.raises(TransactionEnded), block as connection:  # noqa: PT012  # raised when the block exits
            connection.cursor().execute("COMMIT AND CHAIN")
            outcome = run("add", old)
        assert outcome + run("add", old) == ["StoreBusy", "2"]
