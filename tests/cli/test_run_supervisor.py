"""Outcomes of ``zkfence run`` that a real process reaches only with a short session, as in ``test_run.py``."""

import pytest

from zkfence.cli._run import _supervisor


@pytest.mark.parametrize(("seconds_left", "status"), [(30, 0), (0, None)])
def test_success_is_not_reported_if_lock_is_lost_before_background_processes_exit(monkeypatch, seconds_left, status):
    monkeypatch.setattr(_supervisor, "running_names", list)
    monkeypatch.setattr(_supervisor, "_time_left", lambda held: seconds_left)
    supervisor = object.__new__(_supervisor.Supervisor)
    assert supervisor._await_background(None, 0, shutdown_handled=True) == status
