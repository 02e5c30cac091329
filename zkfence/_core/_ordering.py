"""The contenders of one counter path, sorted by sequence number."""

from bisect import bisect_left
from collections.abc import Iterable, Sequence, Set
from functools import lru_cache
from operator import attrgetter

from ._layout import NodeName, contenders_in

_number = attrgetter("number")


class ContenderOrder:
    """A sorted index of a listing, built once so that all waiters that share the listing can search it in O(log n)."""

    def __init__(self, names: Iterable[str]) -> None:
        self._all = sorted(each for each in contenders_in(names) if each.number >= 0)
        self._filtered: dict[Set[str], Sequence[NodeName]] = {}

    def has(self, name: str, number: int) -> bool:
        index = bisect_left(self._all, number, key=_number)
        return index < len(self._all) and self._all[index].name == name

    def ahead(self, number: int, limit: int, ignored: Set[str] = frozenset()) -> Sequence[NodeName]:
        """Return the last ``limit`` contenders before ``number``, excluding the prefixes in ``ignored``."""
        candidates: Sequence[NodeName] = self._all
        if ignored:
            if ignored not in self._filtered:
                self._filtered[ignored] = [each for each in self._all if each.prefix not in ignored]
            candidates = self._filtered[ignored]
        end = bisect_left(candidates, number, key=_number)
        return candidates[max(0, end - limit) : end]


@lru_cache(maxsize=4)
def order_of(names: tuple[str, ...]) -> ContenderOrder:
    """Index a listing. After a reconnect, thousands of waiters list the same queue, but only dozens share a request."""
    return ContenderOrder(names)
