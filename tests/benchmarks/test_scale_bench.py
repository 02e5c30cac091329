"""`make bench-scale` measures what it says. How anything grows, no test says."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from benchmarks import scale
from benchmarks.scale import Cost, main


@pytest.mark.long
def test_a_quick_run_tells_time_and_memory_for_both_sizes_and_how_they_grow(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--quick", "--only", "data"]) == 0
    told = capsys.readouterr().out
    assert told.count("exponent") == 2
    (row,) = (line.split("│")[1:-1] for line in told.splitlines() if "│ data" in line)
    name, number, *figures = (cell.strip() for cell in row)
    assert (name, number) == ("data", "1,000,000")
    assert [figure.partition(" ")[2] for figure in figures] == ["s", "s", "", "MiB", "MiB", ""]


def test_the_exponents_are_those_of_ten_times_the_work(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scale, "LocalEnsemble", lambda **_: nullcontext(SimpleNamespace(hosts="")))
    monkeypatch.setattr(scale, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    monkeypatch.setattr(scale, "measure", lambda name, hosts, number: Cost(number, number**2))
    assert main(["--quick", "--only", "names"]) == 0
    (row,) = (line.split("│")[1:-1] for line in capsys.readouterr().out.splitlines() if "│ names" in line)
    assert [cell.strip() for cell in row] == ["names", "10", "10 s", "100 s", "1.00", "100 MiB", "1e+04 MiB", "2.00"]


def test_a_subject_that_is_none_is_told_with_those_there_are(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--only", "date"])
    assert "contenders, names" in capsys.readouterr().err
