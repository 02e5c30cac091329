"""Randomized simulation of the protocol core and the admission rule. See docs/internals/simulation.md."""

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


def test_invariants_hold_under_random_faults() -> None:
    found = run(range(600))
    assert not found.failures, "\n".join(f"{each.text}\n{command(each.seed)}" for each in found.failures)
    assert min(found.stats.values()) > 10, f"the runs show too little: {found.stats}"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_invariants_hold_for_many_seeds() -> None:
    failures = [each for found in search(range(SEEDS)) for each in found.failures]
    assert not failures, "\n".join(f"{each.text}\n{command(each.seed)}" for each in failures)


def test_seed_replay_is_deterministic() -> None:
    """The replay runs in a subprocess with a different hash seed, which changes the iteration order of sets."""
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
def test_mutant_is_applied_and_reverted(mutant: Mutant) -> None:
    """Applying a mutant also checks that its patch still matches the source."""
    before = [function.__code__ for function in mutant.changes]
    with mutant.applied():
        assert all(function.__code__ is not code for function, code in zip(mutant.changes, before, strict=True))
    assert [function.__code__ for function in mutant.changes] == before


@pytest.mark.slow
@pytest.mark.parametrize("name", ["does not look at older epochs", "check and write are two steps"])
def test_sample_mutant_is_detected(name: str) -> None:
    assert any(run([seed], name).failures for seed in range(2000))


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_every_mutant_is_detected(mutant: Mutant) -> None:
    assert any(found.failures for found in search(range(SEEDS), mutant.name))
