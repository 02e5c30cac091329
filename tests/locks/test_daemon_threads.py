"""A program exits with its own status while daemon threads wait for or hold locks.

Python aborts if it halts a thread that is printing. That is a race, so these tests check what the thread prints.
"""

import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT
from zkfence import FencedLock
from zkfence.etcd import EtcdLock

PROGRAM = Path(__file__).with_name("tools") / "daemon_threads.py"


@pytest.fixture
def run(request, zkfence_ensemble, zk):
    """A function that runs the program, and checks its exit status and that it freed its lock."""

    def run(ending, work, backend="zookeeper"):
        name, etcd = uuid4().hex, backend == "etcd" and request.getfixturevalue("zkfence_etcd")
        address = etcd.endpoint if etcd else zkfence_ensemble.hosts
        command = [sys.executable, PROGRAM, backend, address, name, ending, work]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert done.returncode == (143 if "signal" in ending else 7), done.stderr
        if etcd:
            with etcd.client() as client:
                assert not EtcdLock(client, name).contenders()
        else:
            assert not FencedLock(zk, name).contenders()
        return done

    return run


@pytest.mark.parametrize("work", ["wait", *slow("hold", "retry", "request", "wrap", "group")])
def test_exit_prints_no_traceback(run, work):
    assert "Traceback" not in run("exit", work).stderr


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["zookeeper", "etcd"])
@pytest.mark.parametrize("work", ["wait", "hold"])
@pytest.mark.parametrize("ending", ["signal", "signal and close", "signal and grace period"])
def test_exit_on_signal_prints_no_traceback(run, ending, work, backend):
    assert "Traceback" not in run(ending, work, backend).stderr


@pytest.mark.slow
def test_exit_on_signal_prints_no_traceback_with_own_kazoo_client(run):
    assert "Traceback" not in run("signal", "wait", "kazoo").stderr


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["exit", "signal"])
def test_thread_can_still_catch_the_error(run, ending):
    assert run(ending, "catch").stdout == "NotConnected\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "work", "message"),
    [
        ("exit", "bug", "ValueError: a bug"),
        ("exit", "mixed group", "ValueError: a bug"),
        ("exit", "cycle", "ValueError: a bug"),
        ("signal", "loss", "LockLost: "),
        ("signal and close", "outage", "NotConnected: "),
        ("signal and close", "non-daemon", "NotConnected"),
    ],
)
def test_other_errors_are_still_reported(run, ending, work, message):
    stderr = run(ending, work).stderr
    assert "Exception in thread " in stderr
    assert message in stderr


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["zookeeper", "etcd"])
def test_exit_waits_for_traceback_after_program_closed_its_client(run, backend):
    assert "NotConnected: " in run("close", "wait", backend).stderr
