"""The lock implementations being compared."""

from dataclasses import dataclass
from typing import Final

from ._row import IDLE, REDIS, Row


@dataclass(frozen=True, slots=True)
class Contender:
    name: str
    title: str
    skips: Row | None = None


ZKFENCE: Final = Contender("zkfence", "zkfence")
STOCK: Final = Contender("zkfence-stock", "zkfence on KazooClient")
TEMPORARY: Final = Contender("zkfence-temporary", "zkfence, temporary")  # used only by `benchmarks.orders`
KAZOO: Final = Contender("kazoo", "kazoo")
CURATOR: Final = Contender("curator", "Curator", skips=REDIS)
RAW: Final = Contender("raw", "floor", skips=IDLE)

CONTENDERS: Final = (ZKFENCE, STOCK, KAZOO, CURATOR, RAW)
