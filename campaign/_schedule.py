"""Deterministic ordering of faults from a seed."""

import random
from collections.abc import Iterator, Sequence


def schedule[T](kinds: Sequence[T], seed: str) -> Iterator[tuple[T, random.Random]]:
    """Yield the kinds indefinitely, in shuffled rounds, so that even a short run covers all of them.

    Each item comes with a separate random generator, so drawing from it does not affect later items.
    """
    rng = random.Random(seed)  # noqa: S311  # not used for security
    while True:
        for kind in rng.sample(kinds, len(kinds)):
            yield kind, random.Random(rng.getrandbits(64))  # noqa: S311
