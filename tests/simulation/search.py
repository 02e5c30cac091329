"""Run many seeds in parallel on all cores."""

import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from multiprocessing import get_context
from shlex import quote
from typing import NamedTuple

from .checker import Violation
from .mutants import MUTANTS
from .world import seeded

_CHUNK = 50


class Failure(NamedTuple):
    seed: int
    rule: str
    text: str
    steps: int  # shorter runs are easier to debug


class SearchResult(NamedTuple):
    seeds: int
    failures: Sequence[Failure]
    stats: Counter[str]


def command(seed: int, mutant: str | None = None) -> str:
    """Return the shell command that replays a seed with its trace."""
    bug = f" --mutant {quote(mutant)}" if mutant else ""
    return f"{sys.executable} -m tests.simulation --seed {seed}{bug}"


def mutated(mutant: str | None) -> AbstractContextManager[None]:
    return nullcontext() if mutant is None else next(each for each in MUTANTS if each.name == mutant).applied()


def run(seeds: Sequence[int], mutant: str | None = None) -> SearchResult:
    """Run the seeds in the current process."""
    failures: list[Failure] = []
    stats: Counter[str] = Counter()
    with mutated(mutant):
        for seed in seeds:
            world = seeded(seed)
            try:
                world.run()
            except Violation as violation:
                failures.append(Failure(seed, violation.rule, str(violation), world.steps))
            stats.update(world.stats())
    return SearchResult(len(seeds), failures, stats)


def search(seeds: Sequence[int], mutant: str | None = None) -> Iterator[SearchResult]:
    """Run the seeds on all cores and yield the results in seed order."""
    chunks = [(seeds[start : start + _CHUNK], mutant) for start in range(0, len(seeds), _CHUNK)]
    with get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool:
        yield from pool.imap(_run, chunks)


def _run(chunk: tuple[Sequence[int], str | None]) -> SearchResult:
    return run(*chunk)
