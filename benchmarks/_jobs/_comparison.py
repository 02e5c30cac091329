"""Compares rates in short alternating slices, so that every side sees the same noise."""

import math
import random
import time
from collections.abc import Callable, Sequence
from statistics import median
from typing import Final, NamedTuple

from ._side import Slice

_MIN_ROUNDS: Final = 15  # fewer could agree by chance


class Ratio(NamedTuple):
    """The median of the rounds' ratios, and its 95% confidence interval."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, ours: Sequence[Slice], theirs: Sequence[Slice]) -> Ratio:
        ratios = sorted(one.rate / other.rate for one, other in zip(ours, theirs, strict=True))
        # Whatever their distribution, the number of ratios below the true median is binomial.
        outside = max(0, round(len(ratios) / 2 - 1.96 * math.sqrt(len(ratios)) / 2) - 1)
        return cls(median(ratios), ratios[outside], ratios[-1 - outside])

    @property
    def margin(self) -> float:
        return (self.high - self.low) / 2


def alternate(sides: Sequence[Callable[[], Slice]], margin: float, seconds: float) -> list[list[Slice]]:
    """Return the slices of each side. Stop once the ratio of the first two is within ``margin``, or after ``seconds``.

    Each round has a random order, so that no side always meets the work that another has left to the servers.
    """
    slices: list[list[Slice]] = [[] for _ in sides]
    deadline = time.monotonic() + seconds
    while True:
        for number in random.sample(range(len(sides)), len(sides)):
            slices[number].append(sides[number]())
        if time.monotonic() > deadline or (len(slices[0]) >= _MIN_ROUNDS and Ratio.of(*slices[:2]).margin <= margin):
            return slices
