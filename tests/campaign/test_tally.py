"""Tests that a campaign succeeds only if all required counters are nonzero."""

from types import SimpleNamespace

from campaign._programs import _tally
from campaign._programs._journal import Journal
from campaign._results import Results, RunInfo


def results(folder):
    return Results(RunInfo({}), SimpleNamespace(void=False, violations=[]), tally=_tally.Tally.load(folder))


def test_run_is_inconclusive_if_required_counter_stays_zero(tmp_path):
    Journal(tmp_path, "orders").create()
    _tally.add(tmp_path, "retired marks", 0)
    assert results(tmp_path).void
    assert "retired marks" in results(tmp_path).verdict
    _tally.add(tmp_path, "retired marks", 3)
    _tally.add(tmp_path, "retired marks", 0)  # a restarted worker declares the counter again
    assert not results(tmp_path).void
