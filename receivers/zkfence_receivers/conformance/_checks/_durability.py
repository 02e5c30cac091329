"""Conformance tests for crash recovery, mark format versions and resets."""

import json
from functools import partial

import pytest

from ..._receiver import Handle
from ..._reset import Reset
from ...words import (
    MarkCorrupt,
    OutcomeUnknown,
    OutOfOrder,
    ReceiverError,
    StaleToken,
    StoreFailed,
    Token,
    TokenCollision,
    WrongLock,
)
from .._grant import LOCK, Grant, stamp
from ._base import Checks
from ._bench import Attempt, Bench


class DurabilityChecks(Checks):
    """Marks must survive crashes and format changes, and only a reset may lower them."""

    @pytest.mark.parametrize("last", ["claim", "write", "delete"])
    def test_a_token_below_the_mark_is_refused_after_a_restart(self, bench: Bench, last: str) -> None:
        """Kill the store right after the acknowledgement, so that no later request can make the change durable."""
        bench.need("restart")
        bench.store.claim("r", Grant(9)).write(b"before")
        handle = bench.store.claim("r", Grant(10))
        if last == "write":
            handle.write(b"data")
        elif last == "delete":
            handle.delete()
        before = bench.state()
        bench.harness.restart()
        bench.renew()
        assert bench.state() == before
        bench.refused(bench.every_request(Grant(9), stamp(9, 9)), StaleToken)
        bench.refused([lambda: bench.store.claim("r", Grant(11, lock="0f3c9a1e/other"))], WrongLock)
        bench.store.claim("r", Grant(11)).write(b"still writable")

    def test_a_receiver_that_was_there_before_a_restart_accepts_nothing_stale_after_it(self, bench: Bench) -> None:
        bench.need("restart")
        zombie = bench.store.claim("r", Grant(9))
        bench.store.claim("r", Grant(10)).write(b"new")
        bench.harness.restart()
        for _ in range(3):
            with pytest.raises((StaleToken, StoreFailed, OutcomeUnknown)):
                zombie.write(b"late")
        bench.renew()
        assert bench.data() == b"new"

    def test_duplicates_are_still_duplicates_after_a_restart(self, bench: Bench) -> None:
        bench.need("restart")
        bench.store.apply_stamped("r", b"one", stamp(7, 1))
        bench.store.apply_stamped("gone", b"one", stamp(7, 1))
        bench.store.apply_stamped("gone", None, stamp(7, 2))
        bench.harness.restart()
        bench.renew()
        assert bench.store.apply_stamped("r", b"one", stamp(7, 1)).duplicate
        again = bench.store.apply_stamped("gone", None, stamp(7, 2))
        assert (again.duplicate, again.existed) == (True, True)
        bench.refused([lambda: bench.store.apply_stamped("r", b"other", stamp(7, 1))], OutOfOrder)
        assert not bench.store.apply_stamped("r", b"two", stamp(7, 2)).duplicate
        assert bench.data() == b"two"

    @pytest.mark.parametrize("newer", [1, 99])
    def test_a_mark_of_a_newer_format_refuses_everything(self, bench: Bench, newer: int) -> None:
        bench.need("set_mark_version")
        version = bench.harness.mark_version
        handle = bench.store.claim("r", Grant(7))
        handle.write(b"data")
        mark = bench.mark()
        bench.harness.set_mark_version("r", version + newer)
        self._assert_all_requests_fail(bench, handle)
        bench.harness.set_mark_version("r", version)
        assert bench.state() == (mark, b"data"), "no change was made during the test"
        handle.write(b"still writable")

    def test_a_mark_that_cannot_be_read_refuses_everything(self, bench: Bench) -> None:
        bench.need("corrupt_mark")
        handle = bench.store.claim("r", Grant(7))
        handle.write(b"data")
        bench.harness.corrupt_mark("r")
        self._assert_all_requests_fail(bench, handle)

    def _assert_all_requests_fail(self, bench: Bench, handle: Handle) -> None:
        data = bench.data()
        for store in (bench.store, bench.open()):
            attempts: list[Attempt] = [
                partial(handle.write, b"wrong"),  # try this first, while the receiver's cached mark is still fresh
                handle.read,
                handle.delete,
                partial(store.mark, "r"),
                partial(store.claim, "r", Grant(99)),
                partial(store.adopt, "r", Grant(99)),
                partial(store.apply_stamped, "r", b"wrong", stamp(99)),
                partial(store.apply_stamped, "r", None, stamp(99)),
            ]
            for attempt in attempts:
                with pytest.raises(MarkCorrupt) as caught:
                    attempt()
                assert caught.value.resource == "r"
                assert bench.data() == data

    def test_a_mark_of_an_earlier_format_is_read(self, bench: Bench) -> None:
        bench.need("plant_older_mark")
        bench.store.claim("r", Grant(9)).write(b"data")
        mark = bench.mark()
        bench.harness.plant_older_mark("r", mark)
        assert bench.mark() == mark
        bench.refused(bench.every_request(Grant(8), stamp(8, 9)), StaleToken)
        bench.store.claim("r", Grant(10)).write(b"new")
        assert (bench.mark().token, bench.data()) == (10, b"new")

    def test_a_mark_is_reset_on_purpose_and_on_record(self, bench: Bench) -> None:
        bench.need("resets")
        handle = bench.store.claim("r", Grant(5))
        handle.write(b"data")
        forged = 2**63 - 1
        bench.store.claim("r", Grant(forged, holder="forger"))
        before = bench.mark()
        assert list(bench.harness.resets("r")) == []
        after = bench.store.reset_mark("r", expect=Token(forged), to=Token(5), reason="a forged token")
        assert bench.state() == (after, b"data")
        assert (after.token, after.written, after.lock, after.op) == (5, 5, LOCK, 0)
        (record,) = map(json.loads, bench.harness.resets("r"))
        assert record["reason"] == "a forged token"
        assert record["before"] == json.loads(before.to_json())
        assert record["after"] == json.loads(after.to_json())
        bench.refused(bench.every_request(Grant(4), stamp(4, 9)), StaleToken)
        bench.refused(bench.every_request(Grant(5), stamp(5, 9)), TokenCollision)
        bench.store.claim("r", Grant(6)).write(b"still writable")

    def test_a_reset_that_expects_something_else_changes_nothing(self, bench: Bench) -> None:
        bench.need("resets")
        bench.store.claim("r", Grant(2**53 + 1)).write(b"data")
        state = bench.state()
        for expect, to in ((2**53, 5), (2**53 + 2, 5), (2**53 + 1, 2**53 + 1), (2**53 + 1, 2**53 + 2)):
            with pytest.raises(ReceiverError):
                bench.store.reset_mark("r", expect=Token(expect), to=Token(to), reason="a mistake")
            assert bench.state() == state
        with pytest.raises(ReceiverError):
            bench.store.reset_mark("unclaimed", expect=Token(7), to=Token(5), reason="a mistake")
        assert bench.store.mark("unclaimed") is None
        assert list(bench.harness.resets("r")) == []

    def test_a_reset_loses_to_a_claim_that_comes_between(self, bench: Bench) -> None:
        bench.need("resets")
        bench.store.claim("r", Grant(9))
        reset = Reset.of("r", bench.mark(), expect=Token(9), to=Token(5), reason="too late")
        bench.store.claim("r", Grant(10))
        state = bench.state()
        with pytest.raises(ReceiverError):
            bench.store.put_reset(reset)
        assert bench.state() == state
        assert list(bench.harness.resets("r")) == []

    def test_a_reset_and_its_record_stay_through_a_restart(self, bench: Bench) -> None:
        bench.need("resets", "restart")
        bench.store.claim("r", Grant(9))
        after = bench.store.reset_mark("r", expect=Token(9), to=Token(5), reason="a forged token")
        records = list(bench.harness.resets("r"))
        bench.harness.restart()
        bench.renew()
        assert bench.mark() == after
        assert list(bench.harness.resets("r")) == records != []

    def test_a_second_reset_is_a_second_record(self, bench: Bench) -> None:
        bench.need("resets")
        for token in (9, 8):
            bench.store.claim("r", Grant(token))
            bench.store.reset_mark("r", expect=Token(token), to=Token(5), reason=f"it was {token}")
        assert [json.loads(record)["reason"] for record in bench.harness.resets("r")] == ["it was 9", "it was 8"]
