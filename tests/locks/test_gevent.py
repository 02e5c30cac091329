"""Tests for the blocking locks with kazoo's gevent handler."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from zkfence.testing import LocalEnsemble

from .tools.greenlets import STEPS

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("tools") / "greenlets.py"


@pytest.fixture(scope="module", params=["0", "1"], ids=["plain", "patched"])
def results(request: pytest.FixtureRequest, zkfence_ensemble: LocalEnsemble) -> dict[str, str]:
    """Run all gevent checks in one subprocess, with or without monkey patching, and return their results."""
    arguments = [sys.executable, PROGRAM, zkfence_ensemble.hosts, f"/gevent-{request.param}", request.param]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    results: dict[str, str] = json.loads(done.stdout)
    return results


@pytest.mark.parametrize("step", STEPS)
def test_locks_work_with_gevent(results: dict[str, str], step: str) -> None:
    assert not results[step]


def test_gevent_is_not_imported() -> None:
    program = """
import sys, zkfence
lock = zkfence.FencedLock(zkfence.Client("127.0.0.1:9"), "a")
try:
    lock.acquire(timeout=0)
except zkfence.NotConnected:
    pass
assert not {"gevent", "greenlet", "eventlet"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=200)
