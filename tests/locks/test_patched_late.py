"""Tests for workers that gevent or eventlet patches after zkfence was imported, as ``gunicorn --preload`` does."""

import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble, LocalEtcd

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("tools") / "patched_late.py"

Check = Callable[[str, str], None]


@pytest.fixture(params=["gevent", "eventlet"])
def check(request: pytest.FixtureRequest, zkfence_namespace: str) -> Check:
    def run(name: str, address: str) -> None:
        arguments = [sys.executable, "-W", "ignore", PROGRAM, request.param, name, address, zkfence_namespace]
        done = subprocess.run(arguments, capture_output=True, text=True, timeout=200, check=False)
        assert done.stdout == "done\n", done.stderr

    return run


def test_locks_and_leadership_work(check: Check, zkfence_ensemble: LocalEnsemble) -> None:
    check("zookeeper", zkfence_ensemble.hosts)


def test_closing_succeeds_while_callbacks_are_blocked(check: Check, zkfence_ensemble: LocalEnsemble) -> None:
    check("closing", zkfence_ensemble.hosts)


def test_reconnecting_does_not_block_other_greenlets(check: Check) -> None:
    with socket.socket() as bound:  # not listening, so connections are refused
        bound.bind(("127.0.0.1", 0))
        check("outage", f"127.0.0.1:{bound.getsockname()[1]}")


def test_etcd_lock_works(check: Check, zkfence_etcd: LocalEtcd) -> None:
    check("etcd", zkfence_etcd.endpoint)


def test_exit_on_signals_works(check: Check) -> None:
    check("shutdown", "")
