"""Conformance tests for ``resources``. They are skipped for a receiver that does not implement it."""

from typing import Final

import pytest

from ..._listing import CannotList
from ...words import InvalidName, Mode, Unfenced
from .._grant import Grant, stamp
from ._base import Checks
from ._bench import Bench

_LONG: Final = "長" * 84  # its percent-encoded form exceeds the limits of file names and of parts of keys
_NAMES: Final = ("a/b c", "a/März", "a0", "a_b", "axb", "A", "5%", "5%25", "x*", "x[y]", "x\\", "{t}", ".d", "n\0\n")
_PREFIXES: Final = ("", "a", "a/", "a/Mä", "a_", "A", "5%", "5%2", "x*", "x[", "x\\", "{", ".", "n\0", "none")


class ListingChecks(Checks):
    """A listing has exactly the resources that have a mark."""

    def test_listing_selects_names_by_literal_prefix(self, bench: Bench) -> None:
        _need_listing(bench)
        names = (*_NAMES, f"{_LONG}1", f"{_LONG}2")
        for name in names:
            bench.store.claim(name, Grant(5))
        other = bench.open()
        for prefix in (*_PREFIXES, _LONG[:3], _LONG, f"{_LONG}2"):
            assert sorted(other.resources(prefix)) == sorted(name for name in names if name.startswith(prefix))
        with pytest.raises(InvalidName):
            list(other.resources(b"a"))  # type: ignore[arg-type]  # the mistake under test

    def test_listing_has_marks_with_and_without_data_but_no_data_without_mark(self, bench: Bench) -> None:
        _need_listing(bench)
        bench.store.claim("written", Grant(5)).write(b"data")
        bench.store.claim("read", Grant(5, mode=Mode.READ))
        bench.store.apply_stamped("stamped", b"data", stamp(5, 1))
        deleted = bench.store.claim("deleted", Grant(5))
        deleted.write(b"data")
        deleted.delete()
        bench.store.claim("zkfence-health", Grant(5))
        bench.store.mark("unknown")
        bench.harness.plant("unfenced", b"data")
        with pytest.raises(Unfenced):
            bench.store.claim("unfenced", Grant(5))
        assert sorted(bench.store.resources()) == ["deleted", "read", "stamped", "written"]

    def test_listing_has_resource_with_unreadable_mark(self, bench: Bench) -> None:
        _need_listing(bench)
        bench.need("corrupt_mark")
        bench.store.claim("r", Grant(5)).write(b"data")
        bench.harness.corrupt_mark("r")
        assert list(bench.store.resources()) == ["r"]

    def test_listing_misses_no_resource_that_is_changed_meanwhile(self, bench: Bench) -> None:
        _need_listing(bench)
        names = {f"r{number}" for number in range(4)}
        for name in names:
            bench.store.claim(name, Grant(5))
        listing = iter(bench.store.resources())
        first = next(listing)
        for name in names:
            bench.store.claim(name, Grant(6)).write(b"data")
            bench.store.claim(f"new-{name}", Grant(6))
        assert names <= {first, *listing}


def _need_listing(bench: Bench) -> None:
    try:
        found = list(bench.store.resources())
    except CannotList as error:
        pytest.skip(f"NOT PROVEN that resources can be listed: {error}")
    assert found == []
