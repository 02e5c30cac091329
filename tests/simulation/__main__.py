"""Simulate a range of seeds, or replay one seed with its trace: ``python -m tests.simulation``."""

import sys
import time
from argparse import ArgumentParser
from collections import Counter

from .checker import Violation
from .mutants import MUTANTS
from .search import Failure, command, mutated, search
from .world import seeded


def replay(seed: int, mutant: str | None, lines: int) -> int:
    """Run one seed and print its trace. Return 1 if it violates an invariant."""
    world = seeded(seed, is_traced=True)
    with mutated(mutant):
        try:
            world.run()
        except Violation as violation:
            verdict, outcome = f"VIOLATION: {violation}", 1
        else:
            verdict, outcome = "no rule was broken", 0
    assert world.trace is not None
    if len(world.trace) > lines:
        print(f"the last {lines} of {len(world.trace)} lines; more with --lines {len(world.trace)}")
    print(*world.trace[-lines:], verdict, sep="\n")
    return outcome


def simulate(first: int, seeds: int, mutant: str | None) -> int:
    began = time.monotonic()
    failures: list[Failure] = []
    stats: Counter[str] = Counter()
    for found in search(range(first, first + seeds), mutant):
        failures += found.failures
        stats += found.stats
    took = time.monotonic() - began
    print(f"{seeds} seeds from {first}, {seeds / took:.0f} in a second")
    print(", ".join(f"{count} {name}" for name, count in stats.items()))
    print(f"{len(failures)} violations")
    for rule, count in Counter(failure.rule for failure in failures).items():
        shortest = min((failure for failure in failures if failure.rule == rule), key=lambda each: each.steps)
        print(f"{count} x {rule}. The shortest one: {shortest.text}\n    {command(shortest.seed, mutant)}")
    return 1 if failures else 0


def main() -> int:
    parser = ArgumentParser("python -m tests.simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=20_000, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--seed", type=int, help="replay this seed with its trace")
    parser.add_argument("--lines", type=int, default=100, help="number of final trace lines to print")
    parser.add_argument("--mutant", choices=[mutant.name for mutant in MUTANTS], help="inject this bug")
    arguments = parser.parse_args()
    if arguments.seed is not None:
        return replay(arguments.seed, arguments.mutant, arguments.lines)
    return simulate(arguments.first, arguments.seeds, arguments.mutant)


if __name__ == "__main__":
    sys.exit(main())
