"""Tests for the statistics and output of the receiver benchmark. Performance is not asserted."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from benchmarks._receivers._cell import Cell
from benchmarks._receivers._file import FilePair
from benchmarks._receivers._flush_counter import FlushCounter
from benchmarks._receivers._pair import Side
from benchmarks._receivers._pairs import PAIRS
from benchmarks._receivers._results import Results
from benchmarks._receivers._row import Row

ROOT = Path(__file__).parents[2]
SINGLE_CLIENT = Row(1, False, 100)


@pytest.mark.long
def test_quick_run_reports_all_receiver_benchmarks(tmp_path: Path) -> None:
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]

    result = subprocess.run(
        [sys.executable, "-m", "benchmarks.receivers", "--quick", "--seconds", "0.1", "--json", "out/results.json"],
        cwd=tmp_path,
        # TMPDIR is for the benchmark's servers
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths), "TMPDIR": tempfile.gettempdir()},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=280,
    )

    assert (result.returncode, result.stderr) == (0, "")
    document = json.loads((tmp_path / "out" / "results.json").read_text(encoding="utf-8"))
    assert document["results"].keys() == {pair.name for pair in PAIRS}
    for pair in PAIRS:
        assert pair.title in result.stdout
        (series,) = document["results"][pair.name].values()
        assert series["failures"] == []
        assert series["ratio"] > 0
        for side in Side:
            (cell,) = series["rounds"][side]
            assert cell["writes"] > 0
            assert cell["cpu"] > 0


def test_ratio_is_computed_per_round() -> None:
    pair = FilePair()
    results = Results.empty([pair], [SINGLE_CLIENT])
    series = results.series[pair, SINGLE_CLIENT]
    # The machine was much slower in the second round, and the unfenced side failed in the third.
    series.cells[Side.FENCED] += [_cell(50), _cell(10), _cell(900)]
    series.cells[Side.UNFENCED] += [_cell(100), _cell(10), None]

    ratio = series.ratio()

    assert ratio is not None
    assert (ratio.minimum, ratio.median, ratio.maximum) == (0.5, 0.75, 1.0)


def test_all_clients_can_write_shared_resource(tmp_path: Path) -> None:
    location = {"folder": str(tmp_path)}
    pair = FilePair()

    with pair.fenced(location, "r", shared=True) as one, pair.fenced(location, "r", shared=True) as other:
        for payload, write in ((b"1", one), (b"2", other), (b"3", one)):
            write(payload)
            assert (tmp_path / "fenced" / "r").read_bytes() == payload


@pytest.mark.skipif(FlushCounter(Path.cwd()).now() is None, reason="this system does not count its disk's flushes")
def test_disk_flushes_are_counted() -> None:
    counter = FlushCounter(Path.cwd())
    before = counter.now()
    Path("build").mkdir(exist_ok=True)
    with Path("build/flushed").open("wb") as file:
        file.write(b"x")
        file.flush()
        os.fsync(file.fileno())
    Path("build/flushed").unlink()

    after = counter.now()

    assert before is not None
    assert after is not None
    assert after > before


def _cell(writes: int) -> Cell:
    return Cell(writes=writes, seconds=1.0, cpu=0.5, flushes=2)
