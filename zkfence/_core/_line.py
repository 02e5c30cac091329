"""The contenders of one counter path, sorted by sequence number."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence, Set
from operator import attrgetter

from ._layout import NodeName, contenders_in

_number = attrgetter("number")


class Line:
    """A sorted index of a listing, built once so that all waiters that share the listing can search it in O(log n)."""

    def __init__(self, names: Iterable[str]) -> None:
        self._all = sorted(each for each in contenders_in(names) if each.number >= 0)
        self._without: dict[Set[str], Sequence[NodeName]] = {}

    def has(self, name: str, number: int) -> bool:
        place = bisect_left(self._all, number, key=_number)
        return place < len(self._all) and self._all[place].name == name

    def ahead(self, number: int, most: int, beside: Set[str] = frozenset()) -> Sequence[NodeName]:
        """Return up to ``limit`` contenders that directly precede ``number``, skipping those with ``ignored``
        prefixes.
        """
        those: Sequence[NodeName] = self._all
        if beside:
            if beside not in self._without:
                self._without[beside] = [each for each in self._all if each.prefix not in beside]
            those = self._without[beside]
        end = bisect_left(those, number, key=_number)
        return those[max(0, end - most) : end]
