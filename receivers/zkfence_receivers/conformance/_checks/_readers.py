"""Conformance tests for read locks and for ``size``."""

from contextlib import suppress

from ...words import Mode, ReadOnlyStamp, StaleToken, Unfenced
from .._grant import Grant, stamp
from ._base import Checks
from ._bench import Bench


class ReaderChecks(Checks):
    """Readers fence off older writers but not each other, and cannot change data."""

    def test_a_reader_stops_older_writers_and_not_other_readers(self, bench: Bench) -> None:
        writer = bench.store.claim("r", Grant(5))
        writer.write(b"data")
        first = bench.store.claim("r", Grant(6, mode=Mode.READ))
        second = bench.store.claim("r", Grant(8, mode=Mode.READ))
        third = bench.store.claim("r", Grant(7, mode=Mode.READ))
        assert first.read() == second.read() == third.read() == b"data"
        bench.refused([lambda: writer.write(b"late"), writer.delete], StaleToken)
        bench.store.claim("r", Grant(9)).write(b"new")
        for reader in (first, second, third):
            bench.refused([reader.read], StaleToken)

    def test_a_readers_claim_never_lowers_the_mark(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(9))
        before = bench.mark()
        bench.store.claim("r", Grant(8, mode=Mode.READ)).read()
        assert bench.mark() == before
        bench.refused(bench.every_request(Grant(8), stamp(8, 9)), StaleToken)

    def test_a_readers_claim_leaves_what_was_written(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(5)).write(b"data")
        bench.store.claim("r", Grant(6, mode=Mode.READ))
        assert (bench.mark().token, bench.mark().written) == (6, 5)

    def test_anybody_may_ask_how_much_data_there_is(self, bench: Bench) -> None:
        assert bench.store.size("r") is None
        handle = bench.store.claim("r", Grant(5))
        assert bench.store.size("r") is None
        for data in (b"data", b"", b"more data"):
            handle.write(data)
            before = bench.state()
            assert bench.store.size("r") == bench.open().size("r") == len(data)
            assert bench.state() == before
        handle.delete()
        assert bench.store.size("r") is None

    def test_the_size_of_data_without_a_mark_is_right_or_refused(self, bench: Bench) -> None:
        bench.harness.plant("r", b"data")
        with suppress(Unfenced):
            assert bench.store.size("r") == 4
        assert bench.state() == (None, b"data")

    def test_a_reader_changes_nothing(self, bench: Bench) -> None:
        bench.store.claim("r", Grant(5)).write(b"data")
        reader = bench.store.claim("r", Grant(6, mode=Mode.READ))
        raw = stamp(6, 1, mode=Mode.READ)
        bench.refused(
            [
                lambda: reader.write(b"wrong"),
                reader.delete,
                lambda: bench.store.apply_stamped("r", b"wrong", raw),
                lambda: bench.store.apply_stamped("r", None, raw),
            ],
            ReadOnlyStamp,
        )
