"""Tests for ``python -m campaign.report`` with invalid input."""

from pathlib import Path

import pytest

from campaign.report import main


@pytest.mark.parametrize("results", ["", '{"facts": ', "[1]", "{}"])
def test_invalid_results_file_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str], results: str) -> None:
    (tmp_path / "results.json").write_text(results)
    with pytest.raises(SystemExit):
        main([str(tmp_path)])
    assert "results.json" in capsys.readouterr().err
