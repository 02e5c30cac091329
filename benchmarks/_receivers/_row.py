"""The benchmark scenarios: number of clients, resource sharing and payload size."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Row:
    """A benchmark scenario.

    If ``shared`` is true, all clients write to the same resource. ``size`` is the payload size in bytes.
    """

    clients: int
    shared: bool
    size: int

    @property
    def name(self) -> str:
        return f"{self.clients}{'-one' if self.shared else '-many' if self.clients > 1 else ''}-{self.size}"

    @property
    def title(self) -> str:
        sharing = "one resource" if self.shared else "a resource each"
        prefix = "1 client" if self.clients == 1 else f"{self.clients} processes, {sharing}"
        return f"{prefix}, {_human(self.size)}"


SIZES: Final = (100, 10_000)
SHAPES: Final = ((1, False), (4, True), (4, False))


def rows(sizes: tuple[int, ...] = SIZES) -> tuple[Row, ...]:
    return tuple(Row(clients, shared, size) for size in sizes for clients, shared in SHAPES)


def _human(size: int) -> str:
    return f"{size} B" if size < 1000 else f"{size / 1000:g} kB"
