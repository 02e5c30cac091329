"""Smoke test for `python -m benchmarks.listing`, which fails unless a listing has every mark that it loaded."""

import pytest

from benchmarks._listing._stores import STORES
from benchmarks.listing import main


@pytest.mark.parametrize(
    "store", [pytest.param(each, marks=() if each == "sqlite" else pytest.mark.long) for each in STORES]
)
def test_both_programs_list_both_sizes(capsys, store):
    main(["--only", store, "--scale", "0.0005"])
    size = STORES[store][0] // 2000
    assert [int(line.split()[1]) for line in capsys.readouterr().out.splitlines()[-4:]] == [size // 10] * 2 + [size] * 2
