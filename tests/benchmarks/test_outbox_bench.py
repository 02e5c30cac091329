"""Smoke test for `python -m benchmarks.outbox`."""

import pytest

from benchmarks.outbox import main


def test_reported_ratio_is_blocked_rate_divided_by_baseline(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--databases=sqlite", "--rounds=1", "--entries=20", "--blocked=50", "--dead-letters=5"])
    name, *figures = capsys.readouterr().out.splitlines()[-1].split()
    none, blocked, _, _, ratio = map(float, figures[:5])
    assert name == "sqlite"
    assert blocked == pytest.approx(ratio * none, abs=1 + ratio + none / 100)  # allow for rounding in the output
