"""Measurements of the receiver benchmark and the statistics derived from them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from .._common._summary import Summary
from ._cell import Cell
from ._pair import Pair, Side
from ._row import Row

Quantity: TypeAlias = Callable[[Cell], float | None]


@dataclass(slots=True)
class Series:
    """The fenced and unfenced measurements of each round. A failed measurement is ``None``."""

    cells: dict[Side, list[Cell | None]] = field(default_factory=lambda: {side: [] for side in Side})
    failures: list[str] = field(default_factory=list)

    def summary(self, side: Side, quantity: Quantity) -> Summary | None:
        values = [value for cell in self.cells[side] if cell is not None and (value := quantity(cell)) is not None]
        return Summary.of(values) if values else None

    def ratio(self) -> Summary | None:
        """Return the ratio of fenced to unfenced rates, compared per round so that background load affects both."""
        rounds = zip(self.cells[Side.FENCED], self.cells[Side.UNFENCED], strict=False)
        ratios = [ours.rate / theirs.rate for ours, theirs in rounds if ours and theirs and theirs.writes]
        return Summary.of(ratios) if ratios else None

    def to_json(self) -> dict[str, Any]:
        ratio = self.ratio()
        return {
            "ratio": ratio and ratio.median,
            "rounds": {side.value: [cell and cell.to_json() for cell in self.cells[side]] for side in Side},
            "failures": self.failures,
        }


@dataclass(frozen=True, slots=True)
class Results:
    pairs: Sequence[Pair]
    rows: Sequence[Row]
    series: Mapping[tuple[Pair, Row], Series]

    @classmethod
    def empty(cls, pairs: Sequence[Pair], rows: Sequence[Row]) -> Results:
        wanted = [
            (pair, row)
            for pair in pairs
            for row in rows
            if (row.clients == 1 or not pair.single_client) and (pair.sized or row.size == rows[0].size)
        ]
        return cls(pairs, rows, {key: Series() for key in wanted})

    def to_json(self) -> dict[str, Any]:
        return {
            pair.name: {row.name: series.to_json() for (of, row), series in self.series.items() if of is pair}
            for pair in self.pairs
        }
