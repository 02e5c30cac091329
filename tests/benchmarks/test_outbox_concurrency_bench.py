"""Smoke test for `make bench-outbox`."""

import pytest

from benchmarks.outbox_concurrency import main


def test_reported_ratio_is_the_relays_rate_divided_by_that_of_the_threads(capsys):
    main(["--cases", "postgres-5ms", "sqlite", "--rounds=1", "--entries=40", "--slots=4"])
    postgres, sqlite = map(str.split, capsys.readouterr().out.splitlines()[-2:])
    relay, threads, ratio = map(float, postgres[1:4])
    assert relay == pytest.approx(ratio * threads, abs=1 + ratio + threads / 100)  # allow for rounding in the output
    assert (sqlite[0], len(sqlite)) == ("sqlite", 2)
    assert max(relay, threads, float(sqlite[1])) <= 4 / 0.02
