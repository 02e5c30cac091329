"""Scripted decisions that replace randomness, so that all runs can be enumerated.

An unscripted decision takes the default: the first option or the likelier outcome. Any other choice is a *deviation*.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from .randomness import Randomness


class Deviation(NamedTuple):
    """A non-default option chosen at the decision with the given number."""

    number: int
    option: int


class Decisions(Randomness):
    def __init__(self, deviations: Iterable[Deviation]) -> None:
        super().__init__(0)
        self.options: list[int] = []  # option count of each decision so far
        self._deviations = dict(deviations)

    def decide(self, options: int) -> int:
        """Return the chosen index in ``range(options)``. The default is 0."""
        if options < 2:
            return 0
        self.options.append(options)
        return self._deviations.get(len(self.options) - 1, 0)

    def random(self) -> float:
        raise NotImplementedError("a decision that cannot be listed")

    def happens(self, probability: float) -> bool:
        if not 0 < probability < 1:
            return probability >= 1
        return (probability >= 0.5) is not bool(self.decide(2))

    def up_to(self, most: float) -> float:
        return 0.0

    def span(self, spans: Sequence[float]) -> float:
        return spans[0]

    def choice(self, seq: Any) -> Any:
        return seq[self.decide(len(seq))]

    def randint(self, a: int, b: int) -> int:
        return a + self.decide(b - a + 1)

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        return self.choice(range(start) if stop is None else range(start, stop, step))  # type: ignore[no-any-return]

    def sample[T](self, population: Sequence[T], k: int, *, counts: Iterable[int] | None = None) -> list[T]:
        left = list(population)
        return [left.pop(self.decide(len(left))) for _ in range(k)]
