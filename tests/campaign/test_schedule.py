"""Tests that the order of faults depends only on the seed."""

from collections import Counter
from itertools import islice

from campaign._schedule import schedule

KINDS = ("killed", "paused", "cut", "cut")


def first(number: int, seed: str) -> list[tuple[str, float]]:
    return [(kind, rng.random()) for kind, rng in islice(schedule(KINDS, seed), number)]


def test_same_seed_gives_same_schedule() -> None:
    assert first(40, "a") == first(40, "a")
    assert first(40, "a") != first(40, "b")


def test_extra_random_draws_do_not_affect_later_faults() -> None:
    greedy = []
    for kind, rng in islice(schedule(KINDS, "a"), 40):
        greedy.append((kind, rng.random()))
        rng.random()
    assert greedy == first(40, "a")


def test_schedule_covers_whole_fault_list_before_repeating() -> None:
    kinds = [kind for kind, _ in first(40, "a")]
    for start in range(0, 40, len(KINDS)):
        assert Counter(kinds[start : start + len(KINDS)]) == Counter(KINDS)
