"""``python -m campaign.report``, on folders that are no campaign's."""

from __future__ import annotations

from pathlib import Path

import pytest

from campaign.report import main


@pytest.mark.parametrize("results", ["", '{"facts": ', "[1]", "{}"])
def test_a_folder_with_other_results_is_refused_with_a_reason(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], results: str
) -> None:
    (tmp_path / "results.json").write_text(results)
    with pytest.raises(SystemExit):
        main([str(tmp_path)])
    assert "results.json" in capsys.readouterr().err
