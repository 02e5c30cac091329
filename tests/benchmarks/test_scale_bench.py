"""Tests for the output of the scaling benchmark. Actual growth rates are not asserted."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from benchmarks import scale
from benchmarks.scale import Cost, main


@pytest.mark.long
def test_quick_run_reports_time_memory_and_exponents(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--quick", "--only", "data"]) == 0
    output = capsys.readouterr().out
    assert output.count("exponent") == 2
    (row,) = (line.split("│")[1:-1] for line in output.splitlines() if "│ data" in line)
    name, number, *figures = (cell.strip() for cell in row)
    assert (name, number) == ("data", "1,000,000")
    assert [figure.partition(" ")[2] for figure in figures] == ["s", "s", "", "MiB", "MiB", ""]


def test_growth_exponents_are_computed_from_both_workload_sizes(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scale, "LocalEnsemble", lambda **_: nullcontext(SimpleNamespace(hosts="")))
    monkeypatch.setattr(scale, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    monkeypatch.setattr(scale, "measure", lambda name, hosts, number: Cost(number, number**2))
    assert main(["--quick", "--only", "names"]) == 0
    (row,) = (line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if "│ names" in line)
    assert [cell.strip() for cell in row] == ["names", "10", "10 s", "100 s", "1.00", "100 MiB", "1e+04 MiB", "2.00"]


def test_unknown_benchmark_error_lists_choices(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--only", "date"])
    assert "contenders, names" in capsys.readouterr().err
