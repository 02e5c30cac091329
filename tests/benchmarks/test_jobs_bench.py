"""Smoke test for `python -m benchmarks.jobs`."""

import pytest

from benchmarks._jobs._catalogue import STORES
from benchmarks.jobs import main


@pytest.mark.parametrize(
    "stores", [pytest.param(["files"], marks=pytest.mark.slow), pytest.param(list(STORES), marks=pytest.mark.long)]
)
def test_reported_ratio_is_fenced_rate_divided_by_kazoo_rate(stores, capsys):
    short = "--servers=1 --rounds=1 --seconds=0.2 --warm-up=0.1 --processes=2 --latency=1"
    main([f"--only={','.join(stores)}", *short.split()])
    rows = [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()[-len(stores) :]]
    assert [row[0] for row in rows] == stores
    for row in rows:
        ratio = float(row[3].split("**")[1])
        fenced, kazoo = map(float, row[4].split(", "))
        assert fenced == pytest.approx(ratio * kazoo, abs=1 + ratio + kazoo / 100)  # allow for rounding in the output
