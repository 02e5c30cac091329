"""Outcomes of ``zkfence run`` that a real process reaches only with a short session, as in ``test_run.py``."""

import subprocess
from contextlib import ExitStack

import pytest

from zkfence.cli._run import _supervisor
from zkfence.cli._run._idle import unfinished


@pytest.mark.parametrize(("seconds_left", "status"), [(30, 0), (0, None)])
def test_success_is_not_reported_if_lock_is_lost_before_background_processes_exit(monkeypatch, seconds_left, status):
    monkeypatch.setattr(_supervisor, "has_descendants", bool)
    monkeypatch.setattr(_supervisor, "descendants", set)
    monkeypatch.setattr(_supervisor, "_time_left", lambda held: seconds_left)
    supervisor = object.__new__(_supervisor.Supervisor)
    assert supervisor._await_background(None, 0, shutdown_handled=True) == status


MASTER = ["ssh: /home/app/.ansible/cp/8f4b [mux]"]
JUMP = ["/usr/bin/ssh", "bastion", "-W", "[db]:22"]


@pytest.mark.parametrize(
    ("command_lines", "has_work"),
    [
        ([MASTER], False),
        ([MASTER, JUMP], False),
        ([["/usr/lib/git-core/git", "credential-cache--daemon", "socket"]], False),
        ([JUMP], True),  # without a master, it carries the script's own data
        ([MASTER, ["ssh", "db", "pg_dump", "shop"]], True),
        ([MASTER, ["ssh", "db", "pg_dump", "-W", "shop"]], True),
        ([["git", "commit", "-m", "credential-cache--daemon"]], True),
    ],
)
def test_helpers_are_told_from_work_by_their_command_lines(command_lines, has_work):
    with ExitStack() as stack:
        # `yes` accepts any arguments after the first that is not an option, and blocks once its pipe is full.
        options = {"executable": "yes", "stdout": subprocess.PIPE, "env": {"POSIXLY_CORRECT": "1"}}
        processes = [stack.enter_context(subprocess.Popen(line, **options)) for line in command_lines]
        assert all(process.stdout.read(1) for process in processes)
        assert unfinished(process.pid for process in processes) == ["yes"] * has_work
