"""The lock types (exclusive, read and semaphore) and the rules for which contenders block each other."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from zkfence_receivers.words import Mode


@dataclass(frozen=True, slots=True)
class Kind:
    """A lock type. A contender is granted once fewer than ``capacity`` incompatible contenders precede it.

    A waiter therefore watches the nearest ``capacity`` of them, since one of those must leave first.
    """

    prefix: str  # the name prefix of its contenders' nodes
    mode: Mode  # the access that its grants have at a receiver
    family: frozenset[str]  # the prefixes that may share a lock with this type
    compatible: frozenset[str] = frozenset()  # the prefixes that do not block this type
    is_exclusive: bool = False  # a grant implies that all earlier contenders have left
    permits: int = 0  # 0 unless this is a semaphore
    capacity: int = 1


_WRITER: Final = "x-"
_READER: Final = "r-"
_READERS_AND_WRITERS: Final = frozenset({_READER, _WRITER})

EXCLUSIVE: Final = Kind(_WRITER, Mode.WRITE, _READERS_AND_WRITERS, is_exclusive=True)
READ: Final = Kind(_READER, Mode.READ, _READERS_AND_WRITERS, compatible=frozenset({_READER}))


@lru_cache(maxsize=256)
def semaphore(permits: int) -> Kind:
    prefix = f"s{permits}-"
    return Kind(prefix, Mode.WRITE, frozenset({prefix}), permits=permits, capacity=permits)


def kind_of(prefix: str) -> Kind:
    kinds = {EXCLUSIVE.prefix: EXCLUSIVE, READ.prefix: READ}
    return kinds.get(prefix) or semaphore(int(prefix[1:-1]))
