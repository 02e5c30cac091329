"""`python -m benchmarks.outbox` runs and reports both sides."""

from __future__ import annotations

import pytest

from benchmarks.outbox import main


def test_the_ratio_compares_blocked_with_none(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--databases=sqlite", "--rounds=1", "--entries=20", "--blocked=50", "--dead-letters=5"])
    name, *figures = capsys.readouterr().out.splitlines()[-1].split()
    none, blocked, _, _, ratio = map(float, figures[:5])
    assert name == "sqlite"
    assert blocked == pytest.approx(ratio * none, abs=1 + ratio + none / 100)  # all three are rounded
