"""Tests for updating the documentation with `make bench-locks ARGS="--save"`, using fake results."""

import shutil
from pathlib import Path

from benchmarks._locks import _page
from benchmarks._locks._contender import CONTENDERS, KAZOO, ZKFENCE
from benchmarks._locks._results import Cell, Results
from benchmarks._locks._row import ROWS
from benchmarks._locks._servers import Setting


def test_save_replaces_figures_and_preserves_other_text(tmp_path: Path) -> None:
    (tmp_path / _page.PAGE).parent.mkdir(parents=True)
    shutil.copy(_page.ROOT / _page.PAGE, tmp_path / _page.PAGE)
    measured = [Results(setting, CONTENDERS, ROWS) for setting in (Setting(3, True), Setting(1, False, 0.04))]
    for results in measured:
        for (_, contender), series in results.series.items():
            series.cells.append(Cell({ZKFENCE: 25, KAZOO: 10}.get(contender, 5), [0.001, 0.002]))

    _page.update(measured, {"processor": "an abacus", "kazoo": "9.9"}, tmp_path)

    page, old = ((root / _page.PAGE).read_text(encoding="utf-8") for root in (tmp_path, _page.ROOT))
    assert "kazoo: 9.9." in page
    assert "abacus" not in page
    for line in (
        "| 8 processes, new names | 25 (1.0 / 2.0) |",
        "| 8 processes, new names | 8.0 (1.0 / 2.0) |",
        "| 8 processes, one lock, kept object | 1.0 (1.0 / 2.0) |",
        "after idle time: zkfence 2.0 ms",
    ):
        assert line in " ".join(page.split())
    assert "| 1 process, new names | 2.50 | 2.50 | 5.00 | 5.00 |" in " ".join(page.split())
    assert (old[:300], old[-300:]) == (page[:300], page[-300:])
