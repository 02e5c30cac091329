"""Tests the checker on simulated histories: no false positives, and injected bugs are detected."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.tools import bad_receivers as bad
from tests.verify.tools.simulation import Simulation
from zkfence.verify import Invariant, check


@settings(max_examples=100)
@given(st.integers(0, 2**32), st.integers(1, 6))
def test_correct_simulation_has_no_violations(seed: int, workers: int) -> None:
    disk = bad.Disk()
    simulation = Simulation(seed, bad.Good(disk), restart_store=disk.restart)
    simulation.run(workers)
    assert check(simulation.history).violations == []
    assert check(simulation.history, simulation.nodes).violations == []


@pytest.mark.parametrize(
    ("store", "invariant"),
    [
        (bad.AdmitsRandomTokens, Invariant.MARK_KEPT),
        (bad.ForgetsOnRestart, Invariant.MARK_KEPT),
        (bad.ComparesAsText, Invariant.REFUSED_WITH_REASON),
        (bad.AcceptsTheTokenBelow, Invariant.FENCED),
        (bad.AllowsStaleReads, Invariant.FENCED),
        (bad.ReadClaimLowersMark, Invariant.MARK_KEPT),
        (bad.ReadClaimRaisesWritten, Invariant.REFUSED_WITH_REASON),
        (bad.DoesNotFlushClaims, Invariant.MARK_KEPT),
        (bad.DoesNotFlushWrites, Invariant.WRITE_KEPT),
        (bad.DoesNotClaim, Invariant.APPENDS_KEPT),
        (bad.ChangesTheDataOnARefusal, Invariant.REFUSED_INVISIBLE),
        (bad.ReappliesDuplicates, Invariant.WRITE_KEPT),
    ],
)
def test_buggy_store_is_detected(store: type[bad.Good], invariant: Invariant) -> None:
    for seed in range(300):
        disk = bad.Disk()
        simulation = Simulation(seed, store(disk), restart_store=disk.restart)
        simulation.run()
        if any(violation.invariant is invariant for violation in check(simulation.history).violations):
            return
    pytest.fail("nothing was found")


class EagerGrantSimulation(Simulation):
    """A simulation whose lock is granted without waiting for predecessors."""

    def _is_blocked(self, number: int, reads: bool) -> bool:
        return False


def test_premature_grant_is_detected() -> None:
    simulation = EagerGrantSimulation(1)
    simulation.run()
    assert Invariant.ALONE in {
        violation.invariant for violation in check(simulation.history, simulation.nodes).violations
    }
