"""A child that is forked inside `exit_on_signals` handles signals as if the block did not exist."""

import signal
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT
from zkfence import FencedLock

PROGRAM = Path(__file__).with_name("tools") / "forking_supervisor.py"


def run(*arguments, status=0):
    command = [sys.executable, PROGRAM, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == status, done.stderr
    assert "AssertionError" not in done.stderr  # in a thread, it does not change the status
    return done


@pytest.mark.slow
def test_worker_with_its_own_block_releases_its_lock(zkfence_ensemble, zk):
    name = uuid4().hex
    assert int(run("worker_with_own_block", zkfence_ensemble.hosts, name).stdout) == 143
    assert not FencedLock(zk, name).contenders()


@pytest.mark.parametrize("depth", ["nested", *slow("outer block only")])
def test_sigterm_before_handlers_are_restored_terminates_child(depth):
    assert int(run("child_signalled_during_fork", depth).stdout) == -signal.SIGTERM


@pytest.mark.slow
def test_child_gets_handlers_from_before_nested_blocks():
    run("nested_blocks")


@pytest.mark.slow
def test_fork_keeps_signal_mask_of_parent_and_child():
    run("blocked_signals")


@pytest.mark.slow
def test_fork_keeps_signal_mask_if_another_handler_raises():
    assert "KeyboardInterrupt" in run("ctrl_c_during_fork").stderr


@pytest.mark.slow
def test_sigterm_during_fork_interrupts_parent():
    assert "SystemExit" not in run("parent_signalled_during_fork", status=143).stderr
