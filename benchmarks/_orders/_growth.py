"""Comparison of storage and memory use after 10% of the orders and after all of them."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

LIMIT: Final = 1.5


class Sample(NamedTuple):
    orders: int
    sizes: Mapping[str, int]


class Growth(NamedTuple):
    """Samples of one metric in the early and late windows.

    The medians are compared, because periodic cleanup makes the values oscillate.
    """

    early: Sequence[int]
    late: Sequence[int]

    @property
    def factor(self) -> float:
        return median(self.late) / max(median(self.early), 1)


def growth_of(samples: Sequence[Sample], orders: int) -> dict[str, Growth]:
    """Return the growth of each metric, or an empty dict if a window has no samples.

    The windows end at 10% and 100% of ``orders``, and each spans 5%.
    """
    early, late = (
        [each.sizes for each in samples if end - orders / 20 < each.orders <= end] for end in (orders / 10, orders)
    )
    if not (early and late):
        return {}
    return {name: Growth([each[name] for each in early], [each[name] for each in late]) for name in early[0]}
