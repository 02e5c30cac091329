"""A program exits quietly if a destructor or a suspended generator releases its lock during interpreter shutdown."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT


def run(*arguments):
    command = [sys.executable, Path(__file__).with_name("tools") / "late_release.py", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("how", ["destructor", "set", *slow("generator", "asyncio", "expired")])
def test_release_with_own_kazoo_client(zkfence_ensemble, how):
    assert run("kazoo", zkfence_ensemble.hosts, how) == (0, "released True\n", "")


@pytest.mark.parametrize("how", ["destructor", *slow("generator", "closed")])
def test_release_of_etcd_grant(zkfence_etcd, how):
    assert run("etcd", zkfence_etcd.endpoint, how) == (0, "released True\n", "")
