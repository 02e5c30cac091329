"""Tests that the orders benchmark distinguishes growth from oscillation."""

import pytest

from benchmarks._orders._growth import LIMIT, Sample, growth_of


@pytest.mark.parametrize(
    ("size", "grows"),
    [
        (lambda orders: 100 + orders % 10 * 50, False),
        (lambda orders: 9000 if orders == 1000 else 100, False),
        (lambda orders: 0 if orders == 1000 else 100 + orders // 10, True),
    ],
    ids=["sawtooth", "one spike", "leak with a low last sample"],
)
def test_growth_compares_window_medians(size, grows):
    samples = [Sample(orders, {"marks": size(orders)}) for orders in range(1001)]
    assert (growth_of(samples, 1000)["marks"].factor > LIMIT) == grows


def test_growth_is_not_reported_if_window_has_no_samples():
    assert growth_of([Sample(1000, {"marks": 1})], 1000) == {}
