"""Histories of a simulated world: no false alarm in a right one, and an alarm in wrong ones."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.tools import bad_receivers as bad
from tests.verify.tools.simulation import World
from zkfence.verify import Invariant, check


@settings(max_examples=100)
@given(st.integers(0, 2**32), st.integers(1, 6))
def test_whatever_happens_in_a_right_world_is_no_violation(seed: int, workers: int) -> None:
    disk = bad.Disk()
    world = World(seed, bad.Good(disk), restart_store=disk.restart)
    world.run(workers)
    assert check(world.history).violations == []
    assert check(world.history, world.nodes).violations == []


@pytest.mark.parametrize(
    ("store", "invariant"),
    [
        (bad.AdmitsRandomTokens, Invariant.MARK_KEPT),
        (bad.ForgetsOnRestart, Invariant.MARK_KEPT),
        (bad.ComparesAsText, Invariant.REFUSED_WITH_REASON),
        (bad.AcceptsTheTokenBelow, Invariant.FENCED),
        (bad.LetsOlderOnesRead, Invariant.FENCED),
        (bad.LetsAReadersClaimLowerTheMark, Invariant.MARK_KEPT),
        (bad.LetsReadersRaiseWhatWasWritten, Invariant.REFUSED_WITH_REASON),
        (bad.DoesNotFlushClaims, Invariant.MARK_KEPT),
        (bad.DoesNotFlushWrites, Invariant.WRITE_KEPT),
        (bad.DoesNotClaim, Invariant.APPENDS_KEPT),
        (bad.ChangesTheDataOnARefusal, Invariant.REFUSED_INVISIBLE),
        (bad.AppliesCopiesAgain, Invariant.WRITE_KEPT),
    ],
)
def test_a_store_with_a_bug_is_found_out(store: type[bad.Good], invariant: Invariant) -> None:
    for seed in range(300):
        disk = bad.Disk()
        world = World(seed, store(disk), restart_store=disk.restart)
        world.run()
        if any(violation.invariant is invariant for violation in check(world.history).violations):
            return
    pytest.fail("nothing was found")


class Impatient(World):
    """Its lock grants at once."""

    def _is_blocked(self, number: int, reads: bool) -> bool:
        return False


def test_a_lock_that_grants_too_early_is_found_out() -> None:
    world = Impatient(1)
    world.run()
    assert Invariant.ALONE in {violation.invariant for violation in check(world.history, world.nodes).violations}
