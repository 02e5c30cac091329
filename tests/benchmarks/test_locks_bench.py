"""Tests for the options, statistics and output of the lock benchmark. Performance is not asserted."""

import json
import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks import locks
from benchmarks._common._worker_process import WorkerFailed, WorkerProcess
from benchmarks._locks._contender import KAZOO, ZKFENCE
from benchmarks._locks._options import Options
from benchmarks._locks._results import Cell, Results, Series
from benchmarks._locks._row import REDIS, ROWS
from benchmarks._locks._servers import Setting

ROOT = Path(__file__).parents[2]
SINGLE_CLIENT = ROWS[0]


@pytest.mark.long
def test_quick_run_reports_all_lock_implementations(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "benchmarks.locks", "--quick", "--seconds", "0.1", "--only", "zkfence,kazoo,raw"]
    command += ["--link", "10"]
    paths = [str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]

    result = subprocess.run(
        [
            *command,
            "--rows",
            f"{SINGLE_CLIENT.name},{REDIS.name}",
            "--json",
            "out/results.json",
            "--plot",
            "out/plot.html",
        ],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )

    assert (result.returncode, result.stderr) == (0, "")
    for expected in (
        SINGLE_CLIENT.title,
        REDIS.title,
        ZKFENCE.title,
        KAZOO.title,
        "zkfence / kazoo",
        "10 ms link",
        "p99",
    ):
        assert expected in result.stdout
    document = json.loads((tmp_path / "out" / "results.json").read_text(encoding="utf-8"))
    assert {"processor", "Python", "Java", "ZooKeeper", "kazoo", "measured"} <= document["facts"].keys()
    (results,) = document["results"]
    assert results["servers"] == 1
    for row in (SINGLE_CLIENT, REDIS):
        assert results["rows"][row.name].keys() == {ZKFENCE.name, KAZOO.name, "raw"}
        for series in results["rows"][row.name].values():
            assert series["failures"] == []
            assert 0 < series["rate"] <= 50, "a cycle has at least two round trips"
            assert 0.01 <= series["p50"] <= series["p99"]
            assert len(series["rounds"]) == 1
    plot = (tmp_path / "out" / "plot.html").read_text(encoding="utf-8")
    assert all(
        expected in plot
        for expected in (SINGLE_CLIENT.name, REDIS.name, ZKFENCE.title, KAZOO.title, "cycles per second")
    )


def test_percentiles_cover_all_rounds():
    series = Series([Cell(1, range(51, 101)), None, Cell(1, range(1, 51))])
    assert [series.wait(percentile) for percentile in (50, 99, 100)] == [50, 99, 100]


@pytest.mark.parametrize(("rate", "status"), [(14, 1), (16, 0)])
def test_check_option_fails_if_rate_is_below_target(rate, status, tmp_path, monkeypatch, capsys):
    def fake_run(options, servers, results, progress):
        results.series[SINGLE_CLIENT, ZKFENCE].cells.append(_cell(rate))
        results.series[SINGLE_CLIENT, KAZOO].cells.append(_cell(10))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(locks, "run", fake_run)
    monkeypatch.setattr(locks, "Servers", lambda *_, **__: nullcontext(SimpleNamespace(version="3")))
    assert locks.main(["--check"]) == status
    assert capsys.readouterr().out.count("below target: 40 ms link, uncontended-1") == status


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("--check --only zkfence", "cannot be combined"),
        ("--save --rows per-use-1", "--save measures all rows"),
        ("--rows contended-3", "choose from uncontended-1,"),
    ],
)
def test_invalid_arguments_are_rejected_with_hint(arguments, hint, capsys):
    with pytest.raises(SystemExit):
        Options.parse(arguments.split())
    assert hint in capsys.readouterr().err


def test_ratio_is_computed_per_round() -> None:
    results = Results(Setting(1, fsync=True), [ZKFENCE, KAZOO], [SINGLE_CLIENT])
    ours, theirs = results.series[SINGLE_CLIENT, ZKFENCE], results.series[SINGLE_CLIENT, KAZOO]
    # The machine was much slower in the second round, and kazoo failed in the third.
    ours.cells += [_cell(200), _cell(30), _cell(900)]
    theirs.cells += [_cell(100), _cell(10), None]

    ratio = results.ratio(SINGLE_CLIENT, ZKFENCE, KAZOO)

    assert ratio is not None
    assert (ratio.minimum, ratio.median, ratio.maximum) == (2.0, 2.5, 3.0)


def test_worker_exit_error_includes_stderr(tmp_path: Path) -> None:
    command = ["sh", "-c", "echo no session >&2; exit 1"]

    with (
        WorkerProcess(command, tmp_path / "log") as worker,
        pytest.raises(WorkerFailed, match="no session"),
    ):
        worker.request("start", timeout=10)


def _cell(cycles: int) -> Cell:
    return Cell(cycles, [0.1])
