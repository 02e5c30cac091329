"""Compares what was stored after a tenth of the orders and after all of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

LIMIT: Final = 1.5


class Sample(NamedTuple):
    orders: int
    sizes: Mapping[str, int]


class Growth(NamedTuple):
    """The values of one size in the two windows. Medians are compared, because clean-up makes sizes oscillate."""

    early: Sequence[int]
    late: Sequence[int]

    @property
    def factor(self) -> float:
        return median(self.late) / max(median(self.early), 1)


def growth_of(samples: Sequence[Sample], orders: int) -> dict[str, Growth]:
    """Each window covers the last 5% of ``orders`` before its end. Empty if a window has no sample."""
    early, late = (
        [each.sizes for each in samples if end - orders / 20 < each.orders <= end] for end in (orders / 10, orders)
    )
    if not (early and late):
        return {}
    return {name: Growth([each[name] for each in early], [each[name] for each in late]) for name in early[0]}
