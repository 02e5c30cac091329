"""The core and the receivers' rule against models of ZooKeeper and a store: docs/internals/simulation.md."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.mutants import MUTANTS, Mutant
from tests.simulation.search import command, run, search
from tests.simulation.world import seeded

SEEDS = 20_000
TOP = Path(__file__).parents[2]


def test_no_rule_is_broken_whatever_happens() -> None:
    found = run(range(600))
    assert not found.failures, "\n".join(f"{each.text}\n{command(each.seed)}" for each in found.failures)
    assert min(found.figures.values()) > 10, f"the runs show too little: {found.figures}"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_no_rule_is_broken_in_many_runs() -> None:
    failures = [each for found in search(range(SEEDS)) for each in found.failures]
    assert not failures, "\n".join(f"{each.text}\n{command(each.seed)}" for each in failures)


def test_a_seed_replays_exactly() -> None:
    """In another process, too, whose sets have another order."""
    world = seeded(7, is_traced=True)
    world.run()
    assert world.trace is not None
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    again = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--seed", "7", "--lines", "1000000"],
        capture_output=True, text=True, check=True, cwd=TOP, env=environment,
    )  # fmt: skip
    assert again.stdout.splitlines() == [*world.trace, "no rule was broken"]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_is_gone_when_it_is_left(mutant: Mutant) -> None:
    """And each still fits the code that it changes."""
    before = [function.__code__ for function in mutant.changes]
    with mutant.applied():
        assert all(function.__code__ is not code for function, code in zip(mutant.changes, before, strict=True))
    assert [function.__code__ for function in mutant.changes] == before


@pytest.mark.parametrize("name", ["does not look at older epochs", "check and write are two steps"])
def test_a_bug_is_found(name: str) -> None:
    assert any(run([seed], name).failures for seed in range(2000))


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_found(mutant: Mutant) -> None:
    assert any(found.failures for found in search(range(SEEDS), mutant.name))
