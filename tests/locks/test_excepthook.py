"""Closing a client leaves the reporting of errors in threads intact, until the process is exiting."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.tools.waiting import TIMEOUT

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("tools") / "closing_clients.py"


@pytest.fixture
def run(zkfence_ensemble):
    def run(scenario):
        command = [sys.executable, PROGRAM, scenario, zkfence_ensemble.hosts]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert done.returncode == (143 if "shutdown" in scenario else 0), done.stderr
        return done

    return run


def test_hook_that_is_installed_unless_present_reports_each_error_once(run):
    done = run("own_hook")
    assert done.stdout.split() == ["alert"] * 2
    assert done.stderr.count("LockLost: ") == 2


def test_own_hook_does_not_get_errors_from_closing_during_shutdown(run):
    assert run("own_hook_during_shutdown").stdout == ""


@pytest.mark.parametrize("scenario", ["many_clients", "many_clients_during_shutdown"])
def test_error_is_reported_after_many_clients_were_closed(run, scenario):
    stderr = run(scenario).stderr
    assert "ZeroDivisionError" in stderr
    assert "RecursionError" not in stderr


def test_child_of_exiting_process_reports_its_errors(run):
    assert run("fork_during_shutdown").stderr.count("LockLost: ") == 1


def test_errors_are_reported_after_signal_that_a_framework_handles(run):
    assert "LockLost: " in run("forwarded_signal").stderr
