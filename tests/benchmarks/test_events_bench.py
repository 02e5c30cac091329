"""Smoke test for `python -m benchmarks.events`."""

import pytest

from benchmarks.events import main


@pytest.mark.long
def test_reports_cost_of_each_listener_kind(capsys: pytest.CaptureFixture[str]) -> None:
    main(rounds=1)
    _, *rows = capsys.readouterr().out.splitlines()
    assert [row[:12].strip() for row in rows] == ["nobody", "a listener", "telemetry"]
    assert all(float(figure) > 0 for row in rows for figure in row[12:].split())
