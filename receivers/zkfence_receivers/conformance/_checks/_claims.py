"""Conformance tests for claiming, reading, writing, deleting and adopting."""

from functools import partial
from typing import Final

from ...words import MarkCorrupt, Mode, StaleToken, Stamp, Unfenced
from .._grant import LOCK, Grant, stamp
from ._base import Checks
from ._bench import Bench

_NAMES: Final = [
    "plain", "Plain", "a/b", "a//b", "a%2Fb", "..", "../a", ".a", "a.lock", "a.mark", "é", "e\u0301", "日本", "🔒",
    "a b", " a", "a\nb", "a\0b", "{a}", "a}b", "a:b", "a'b", 'a"b', "a\\b", "%", "_", "x" * 255, "x" * 254, "é" * 127,
]  # fmt: skip


class ClaimChecks(Checks):
    def test_a_claimed_resource_is_read_written_and_deleted(self, bench: Bench) -> None:
        handle = bench.store.claim("r", Grant(7))
        assert handle.resource == "r"
        assert handle.read() is None
        for data in (b"one", b"", bytes(range(256)) * 100, b"one"):
            handle.write(data)
            assert handle.read() == bench.data() == data
        assert handle.delete() is True
        assert handle.delete() is False
        assert (handle.read(), bench.data()) == (None, None)
        handle.write(b"again")
        assert handle.read() == b"again"

    def test_claim_and_read_equals_a_claim_and_a_read(self, bench: Bench) -> None:
        first, found = bench.store.claim_and_read("r", Grant(2))
        assert (found, bench.mark().token, bench.mark().written) == (None, 2, None)
        first.write(b"")
        second, found = bench.store.claim_and_read("r", Grant(4))
        assert (found, bench.mark().token, bench.mark().written) == (b"", 4, 2)
        # A read alone would be admitted with token 3, because no newer holder has written.
        bench.refused([partial(first.write, b"late"), partial(bench.store.claim_and_read, "r", Grant(3))], StaleToken)
        second.write(b"data")
        assert bench.store.claim_and_read("r", Grant(5, mode=Mode.READ))[1] == b"data"
        bench.harness.plant("unfenced", b"old")
        bench.refused([partial(bench.store.claim_and_read, "unfenced", Grant(6))], Unfenced, "unfenced")

    def test_another_client_sees_the_same_store(self, bench: Bench) -> None:
        handle = bench.store.claim("r", Grant(7))
        other = bench.open()
        handle.write(b"data")
        assert other.mark("r") == bench.mark()
        successor = other.claim("r", Grant(8))
        assert successor.read() == b"data"
        bench.refused([lambda: handle.write(b"late"), handle.delete], StaleToken)

    def test_the_mark_tells_what_was_accepted_last(self, bench: Bench) -> None:
        assert bench.store.mark("r") is None
        token = 2**53 + 1
        handle = bench.store.claim("r", Grant(token))
        mark = bench.mark()
        assert (mark.token, mark.written, mark.lock, mark.holder, mark.op) == (token, None, LOCK, f"guid-{token}", 1)
        handle.write(b"data")
        written = bench.mark()
        assert (written.token, written.written, written.op) == (token, token, 2)
        handle.read()
        assert bench.mark() == written

    def test_a_claim_is_in_the_store_before_it_returns(self, bench: Bench) -> None:
        others = [bench.open() for _ in range(2)]
        for token in range(1, 9):
            bench.store.claim("r", Grant(token))
            for other in others:
                mark = other.mark("r")
                assert mark is not None
                assert mark.token == token

    def test_deleting_the_data_never_deletes_the_mark(self, bench: Bench) -> None:
        handle = bench.store.claim("r", Grant(7))
        handle.write(b"data")
        assert handle.delete() is True
        assert (bench.mark().token, bench.mark().written) == (7, 7)
        bench.refused(bench.every_request(Grant(6), stamp(6, 9)), StaleToken)
        late = bench.open()
        bench.refused([lambda: late.claim("r", Grant(6)), lambda: late.apply_stamped("r", b"x", stamp(6))], StaleToken)

    def test_resources_have_marks_of_their_own(self, bench: Bench) -> None:
        bench.store.claim("a", Grant(9)).write(b"a")
        assert bench.store.mark("b") is None
        bench.store.claim("b", Grant(3)).write(b"b")
        assert bench.mark("a").token == 9

    def test_any_name_is_a_resource_of_its_own(self, bench: Bench) -> None:
        handles = {
            name: bench.store.claim(name, Grant(number, lock=f"0f3c9a1e/{number}"))
            for number, name in enumerate(_NAMES, 1)
        }
        for name, handle in handles.items():
            handle.write(name.encode())
        for number, (name, handle) in enumerate(handles.items(), 1):
            assert handle.read() == name.encode()
            assert bench.mark(name).token == number, name

    def test_a_handle_notices_that_the_store_has_forgotten_its_claim(self, bench: Bench) -> None:
        bench.need("forget")
        for stale_claim in (False, True):
            handle = bench.store.claim("r", Grant(8))
            handle.write(b"acknowledged")
            bench.harness.forget("r")
            if stale_claim:
                bench.store.claim("r", Grant(7))
            bench.refused([handle.read, partial(handle.write, b"more"), handle.delete], MarkCorrupt)
            bench.store.claim("r", Grant(9)).write(b"after a new claim")
            bench.harness.forget("r")

    def test_data_that_was_there_before_is_refused_until_it_is_adopted(self, bench: Bench) -> None:
        bench.harness.plant("r", b"old")
        requests = bench.every_request(Grant(7), stamp(7))
        bench.refused([requests[0], *requests[2:]], Unfenced)
        bench.refused([lambda: bench.store.claim("r", Grant(7, mode=Mode.READ))], Unfenced)
        handle = bench.store.adopt("r", Grant(7))
        assert handle.read() == bench.data() == b"old"
        handle.write(b"new")
        assert bench.data() == b"new"
        bench.refused(bench.every_request(Grant(6), stamp(6)), StaleToken)

    def test_adopting_what_has_a_mark_is_a_claim(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(7)).write(b"data")
        handle = bench.store.adopt("r", Grant(8))
        assert handle.read() == b"data"
        bench.refused(bench.every_request(Grant(7), stamp(7, 9)), StaleToken)

    def test_adopting_what_is_not_there_is_a_claim(self, bench: Bench) -> None:
        handle = bench.store.adopt("r", Grant(8))
        assert handle.read() is None
        handle.write(b"data")
        bench.refused(bench.every_request(Grant(7), stamp(7, 9)), StaleToken)

    def test_a_stamp_from_elsewhere_claims_and_counts_on(self, bench: Bench) -> None:
        wire = stamp(7, 3).to_json()
        handle = bench.store.claim("r", Stamp.from_json(wire))
        handle.write(b"data")
        assert bench.mark().op == 4
