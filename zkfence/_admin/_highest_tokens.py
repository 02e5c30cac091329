"""Finding the highest tokens of a namespace in a store, above which a repair must raise the locks."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from zkfence_receivers import Receiver
from zkfence_receivers.words import MAX_TOKEN, Token


class StoredToken(NamedTuple):
    """The token of a resource's mark, or of the floor for the locks that start with ``name``, in ``store``."""

    token: Token
    kind: Literal["mark", "floor"]
    name: str
    store: str


@dataclass(slots=True)
class StoreSurvey:
    """What one store has of a namespace. ``foreign`` counts the marks of other namespaces, which do not matter."""

    store: str
    highest: list[StoredToken]
    marks: int = 0
    floors: int = 0
    foreign: int = 0


def survey(receiver: Receiver, store: str, namespace_id: str) -> StoreSurvey:
    """Read all marks and floors. Raises `ReceiverError` if one is unreadable, because it might be the highest."""
    result = StoreSurvey(store, [])
    for found in _tokens(receiver, f"{namespace_id}/", result):
        result.highest = two_highest([*result.highest, found])
    return result


def two_highest(tokens: Iterable[StoredToken]) -> list[StoredToken]:
    """Return the highest token and the runner-up. A resource that was listed twice is not its own runner-up."""
    by_place = {(each.kind, each.name, each.store): each for each in sorted(tokens)}
    return sorted(by_place.values(), reverse=True)[:2]


def _tokens(receiver: Receiver, locks: str, counts: StoreSurvey) -> Iterator[StoredToken]:
    for listed in receiver._list_marks(""):
        if (mark := listed.read_mark()) is None:
            continue
        if mark.lock.startswith(locks):
            counts.marks += 1
            yield StoredToken(mark.token, "mark", listed.resource, counts.store)
        else:
            counts.foreign += 1
    # Read the floors last, so that they cover the marks that were retired during the listing.
    for prefix, floor in receiver._all_floors().items():
        if prefix.startswith(locks) and floor != MAX_TOKEN:  # a closed floor is not a token that a lock has issued
            counts.floors += 1
            yield StoredToken(floor, "floor", prefix.removeprefix(locks), counts.store)
