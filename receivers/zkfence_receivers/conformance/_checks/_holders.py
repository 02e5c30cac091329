"""Conformance tests for stale holders, token comparison and lock pinning."""

from itertools import pairwise
from typing import Final

import pytest

from ...words import StaleToken, TokenCollision, WrongLock, WrongNamespace
from .._grant import Grant, stamp
from ._base import Checks
from ._bench import Bench

# Values at which comparing tokens as strings, 32-bit or 64-bit integers, or doubles can go wrong.
BOUNDARIES: Final = [1, 2, 9, 10, 99, 100, 2**31, 2**32, 10**14, 2**53, 2**53 + 1, 10**18, 2**62, 2**63 - 2, 2**63 - 1]


class HolderChecks(Checks):
    def test_a_holder_that_wakes_up_late_is_refused(self, bench: Bench) -> None:
        zombie = bench.store.claim("r", Grant(7))
        zombie.write(b"one")
        bench.open().claim("r", Grant(8))
        bench.refused([lambda: zombie.write(b"late"), zombie.delete], StaleToken)
        assert zombie.read() == b"one", "a stale holder can read until a newer one writes"

    def test_a_zombie_that_claims_late_is_refused_and_the_new_holder_writes_on(self, bench: Bench) -> None:
        handle = bench.store.claim("r", Grant(8))
        bench.refused(bench.every_request(Grant(7), stamp(7, 9)), StaleToken)
        handle.write(b"new")
        bench.refused(bench.every_request(Grant(7), stamp(7, 9)), StaleToken)
        handle.write(b"newer")
        assert bench.data() == b"newer"

    def test_an_older_holder_may_not_even_read_after_a_newer_write(self, bench: Bench) -> None:
        zombie = bench.store.claim("r", Grant(7))
        bench.store.claim("r", Grant(8)).write(b"new")
        with pytest.raises(StaleToken) as caught:
            zombie.read()
        assert (caught.value.stamp.token, caught.value.mark) == (7, bench.mark())
        assert "0.7" in str(caught.value)
        assert "0.8" in str(caught.value)

    def test_a_refusal_tells_what_was_sent_and_what_the_store_knows(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(2**53 + 1)).write(b"new")
        with pytest.raises(StaleToken) as caught:
            bench.store.apply_stamped("r", b"late", stamp(2**53, 4))
        assert (caught.value.resource, caught.value.stamp, caught.value.mark) == ("r", stamp(2**53, 4), bench.mark())

    @pytest.mark.parametrize("token", BOUNDARIES)
    def test_tokens_are_compared_exactly(self, bench: Bench, token: int) -> None:
        handle = bench.store.claim("r", Grant(token))
        handle.write(b"at")
        assert (bench.mark().token, bench.mark().written) == (token, token)
        if token > 1:
            bench.refused(bench.every_request(Grant(token - 1), stamp(token - 1, 9)), StaleToken)
        handle.write(b"still")
        if token < 2**63 - 1:
            bench.store.claim("r", Grant(token + 1)).write(b"above")
            assert bench.mark().token == token + 1
            bench.refused(bench.every_request(Grant(token), stamp(token, 9)), StaleToken)

    def test_growing_tokens_are_each_accepted_and_their_predecessors_refused(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(1)).write(b"1")
        for before, token in pairwise(BOUNDARIES):
            bench.store.claim("r", Grant(token)).write(str(token).encode())
            bench.refused(bench.every_request(Grant(before), stamp(before, 9)), StaleToken)

    def test_the_same_token_of_another_holder_is_a_collision(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7)).write(b"first")
        impostor = Grant(7, holder="guid-of-another")
        bench.refused(bench.every_request(impostor, stamp(7, 9, holder="guid-of-another")), TokenCollision)
        bench.store.claim("r", Grant(8, holder="guid-of-another")).write(b"second")

    def test_a_claim_alone_is_enough_for_a_collision(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7))
        impostor = Grant(7, holder="guid-of-another")
        bench.refused(bench.every_request(impostor, stamp(7, 9, holder="guid-of-another")), TokenCollision)

    def test_a_resource_stays_with_its_first_lock(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7)).write(b"data")
        for lock, error in (("0f3c9a1e/other", WrongLock), ("77aa01bc/reports", WrongNamespace)):
            for token in (6, 7, 99):
                bench.refused(bench.every_request(Grant(token, lock=lock), stamp(token, 9, lock=lock)), error)
        bench.store.claim("r", Grant(8)).delete()
        bench.refused(bench.every_request(Grant(99, lock="0f3c9a1e/other"), stamp(99, lock="n/l"))[:2], WrongLock)
