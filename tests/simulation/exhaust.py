"""Explore all runs of small configurations up to a number of deviations: ``python -m tests.simulation.exhaust``."""

import os
import sys
import time
from argparse import ArgumentParser
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import repeat
from multiprocessing import get_context
from multiprocessing.pool import Pool
from shlex import quote
from typing import NamedTuple

from .checker import Violation
from .decisions import Decisions, Deviation
from .mutants import MUTANTS
from .search import mutated
from .small_world import CONFIGURATIONS, Configuration, SmallWorld

Deviations = tuple[Deviation, ...]


class Run(NamedTuple):
    deviations: Deviations
    options: Sequence[int]  # option count of each decision
    rule: str = ""  # the violated invariant, if any
    text: str = ""


# --- search -----------------------------------------------------------------------------------------------------


def run(configuration: Configuration, deviations: Deviations) -> Run:
    decisions = Decisions(deviations)
    try:
        SmallWorld(decisions, configuration.profile, configuration.faults).run()
    except Violation as violation:
        return Run(deviations, decisions.options, violation.rule, str(violation))
    return Run(deviations, decisions.options)


def _next(before: Run) -> Iterator[Deviations]:
    """Yield each extension of the run by one later deviation, so that no run is generated twice."""
    first = before.deviations[-1].number + 1 if before.deviations else 0
    for number in range(first, len(before.options)):
        for option in range(1, before.options[number]):
            yield (*before.deviations, Deviation(number, option))


def _runs_after(number: int, mutant: str | None, before: Run) -> Sequence[Run]:
    with mutated(mutant):
        return [run(CONFIGURATIONS[number], deviations) for deviations in _next(before)]


Map = Callable[[Callable[[Run], Sequence[Run]], Iterable[Run]], Iterable[Sequence[Run]]]


def every_run(number: int, most: int, mutant: str | None = None, *, using: Map = map) -> Iterator[Run]:
    """Yield each run with at most ``most`` deviations once, in order of increasing deviation count."""
    with mutated(mutant):
        level = [run(CONFIGURATIONS[number], ())]
    yield level[0]
    for deviations in range(1, most + 1):
        before, level = level, []
        for runs in using(partial(_runs_after, number, mutant), before):
            yield from runs
            if deviations < most:
                level += runs


def fewest_deviations(mutant: str, most: int) -> int | None:
    """Return the fewest deviations that expose the mutant in any configuration, or ``None`` if above ``most``."""
    with _pool() as pool:
        found = pool.map(partial(_first_failure, most=most, mutant=mutant), range(len(CONFIGURATIONS)), chunksize=1)
    return min((each for each in found if each is not None), default=None)


def _first_failure(number: int, most: int, mutant: str) -> int | None:
    return next((len(each.deviations) for each in every_run(number, most, mutant) if each.rule), None)


def _pool() -> Pool:
    return get_context("fork").Pool(len(os.sched_getaffinity(0)))


# --- command line -----------------------------------------------------------------------------------------------


def command(configuration: Configuration, deviations: Deviations, mutant: str | None = None) -> str:
    """Return the shell command that replays a run with its trace."""
    encoded = ",".join(f"{number}.{option}" for number, option in deviations)
    bug = f" --mutant {quote(mutant)}" if mutant else ""
    return f"{sys.executable} -m tests.simulation.exhaust --only {quote(configuration.name)} --run '{encoded}'{bug}"


def replay(configuration: Configuration, deviations: Deviations, mutant: str | None) -> int:
    """Replay one run and print its trace. Return 1 if it violates an invariant."""
    world = SmallWorld(Decisions(deviations), configuration.profile, configuration.faults, is_traced=True)
    with mutated(mutant):
        try:
            world.run()
        except Violation as violation:
            world.log(f"VIOLATION: {violation}")
            outcome = 1
        else:
            outcome = 0
    assert world.trace is not None
    print(*world.trace, sep="\n")
    return outcome


def exhaust(number: int, most: int, mutant: str | None) -> int:
    """Explore all runs of one configuration on all cores, stopping at the first violation."""
    configuration = CONFIGURATIONS[number]
    began, tried = time.monotonic(), 0
    with _pool() as pool:
        for each in every_run(number, most, mutant, using=pool.imap):
            tried += 1
            if each.rule:
                break
    if each.rule:
        replay(configuration, each.deviations, mutant)
        print(f"{configuration.name}: run {tried:,} breaks a rule, with deviations: {len(each.deviations)}")
        print(f"    {command(configuration, each.deviations, mutant)}")
        return 1
    took = time.monotonic() - began
    print(f"{configuration.name:32} deviations up to {most}: all {tried:6,} runs, {took:3.0f} s", flush=True)
    return 0


def _deviations(text: str) -> Deviations:
    return tuple(Deviation(*map(int, each.split("."))) for each in text.split(",") if each)


def main() -> int:
    parser = ArgumentParser("python -m tests.simulation.exhaust", description=__doc__)
    parser.add_argument("--only", default="", help="configurations with this text in their names")
    parser.add_argument("--most", type=int, default=9, help="maximum number of deviations")
    parser.add_argument("--run", type=_deviations, help="only the run with these deviations, with its trace")
    parser.add_argument("--mutant", choices=[mutant.name for mutant in MUTANTS], help="inject this bug")
    arguments = parser.parse_args()
    chosen = [number for number, each in enumerate(CONFIGURATIONS) if arguments.only in each.name]
    exactly = [number for number in chosen if arguments.only == CONFIGURATIONS[number].name]
    if arguments.run is not None:
        return replay(CONFIGURATIONS[(exactly or chosen)[0]], arguments.run, arguments.mutant)
    most = [min(arguments.most, CONFIGURATIONS[number].deviations) for number in chosen]
    return max(map(exhaust, chosen, most, repeat(arguments.mutant)))


if __name__ == "__main__":
    sys.exit(main())
