"""Small worlds, and every run of them with few deviations."""

from __future__ import annotations

import pytest

from tests.simulation.decisions import Deviation
from tests.simulation.exhaust import command, every_run, replay
from tests.simulation.mutants import Mutant
from tests.simulation.small_world import CONFIGURATIONS
from zkfence_receivers._receiver import Request

NUMBERS = {configuration.name: number for number, configuration in enumerate(CONFIGURATIONS)}


@pytest.mark.parametrize("name", NUMBERS)
def test_no_rule_is_broken_with_one_deviation(name: str) -> None:
    for each in every_run(NUMBERS[name], 1):
        assert not each.rule, f"{each.text}\n{command(CONFIGURATIONS[NUMBERS[name]], each.deviations)}"


@pytest.mark.long
def test_each_run_comes_once_and_none_is_missing() -> None:
    """Each option of each decision has been taken, after every run with one deviation less."""
    runs = list(every_run(NUMBERS["two"], 2))
    tried = {each.deviations for each in runs}
    assert len({tuple(dict(deviations).items()) for deviations in tried}) == len(runs)
    for each in runs:
        if len(each.deviations) < 2:
            last = each.deviations[-1].number if each.deviations else -1
            for number, options in enumerate(each.options):
                taken = {(*each.deviations, Deviation(number, option)) for option in range(1, options)}
                assert number <= last or taken <= tried


def test_a_bug_is_found_with_the_fewest_deviations_and_replayed(capsys: pytest.CaptureFixture[str]) -> None:
    bug, number = "a lock that is made again begins with epoch 1", NUMBERS["locks are deleted"]
    found = next(each for each in every_run(number, 2, bug) if each.rule)
    assert len(found.deviations) == 1
    assert replay(CONFIGURATIONS[number], found.deviations, bug) == 1
    assert found.text in capsys.readouterr().out
    assert replay(CONFIGURATIONS[number], found.deviations, None) == 0


def test_a_store_that_forgets_a_claim_unnoticed_is_found() -> None:
    """No seed restores a backup: this one is not among the mutants."""
    bug = Mutant("", {Request.judge: {"if self.claimed and forgotten": "if False"}})
    with bug.applied():
        rules = {each.rule for each in every_run(NUMBERS["a store that is restored"], 1)}
    assert "a forgotten claim is noticed" in rules
