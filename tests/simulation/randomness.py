"""The source of all nondeterminism in a simulation run."""

from collections.abc import Sequence
from random import Random


class Randomness(Random):
    """A seeded random number generator."""

    def happens(self, probability: float) -> bool:
        return self.random() < probability

    def up_to(self, most: float) -> float:
        """Return a random duration between 0 and ``most``."""
        return most * self.random()

    def span(self, spans: Sequence[float]) -> float:
        """Choose the duration of a fault from ``spans``."""
        return self.choice(spans)
