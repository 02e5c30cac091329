"""Results: the cells of a run, and what follows from them."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from .._common._spread import Spread
from ._contender import KAZOO, ZKFENCE, Contender
from ._row import IDLE, Row
from ._servers import Setting


@dataclass(frozen=True, slots=True)
class Cell:
    """``rate``: cycles of acquire and release per second, of all workers. ``waits``: seconds of each acquire."""

    rate: float
    waits: Sequence[float]


@dataclass(slots=True)
class Series:
    """One contender in one row: a cell for each round, ``None`` where the round failed."""

    cells: list[Cell | None] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @property
    def rate(self) -> Spread | None:
        rates = [cell.rate for cell in self.cells if cell]
        return Spread.of(rates) if rates else None

    def wait(self, percentile: int) -> float | None:
        """Seconds, by nearest rank among the acquires of all rounds."""
        waits = sorted(wait for cell in self.cells if cell for wait in cell.waits)
        return waits[math.ceil(len(waits) * percentile / 100) - 1] if waits else None

    def to_json(self) -> dict[str, Any]:
        return {
            "rate": self.rate and self.rate.median,
            **{f"p{percentile}": self.wait(percentile) for percentile in (50, 99, 100)},
            "rounds": [cell and {"cycles": len(cell.waits), "rate": cell.rate} for cell in self.cells],
            "failures": self.failures,
        }


class Results:
    """What was measured in one setting. A series that was not measured is empty."""

    def __init__(self, setting: Setting, contenders: Sequence[Contender], rows: Sequence[Row]) -> None:
        self.setting = setting
        self.contenders = contenders
        self.rows = [row for row in rows if not (row is IDLE and setting.link)]
        self.rate_rows = [row for row in rows if row is not IDLE]
        self.series = {(row, contender): Series() for row in self.rows for contender in contenders}

    def ratio(self, row: Row, subject: Contender, rival: Contender) -> Spread | None:
        """Of the rates within each round, so that a disturbance affects both. ``None`` without a common round."""
        ours, theirs = (self.series.get((row, each), Series()).cells for each in (subject, rival))
        ratios = [our.rate / their.rate for our, their in zip(ours, theirs, strict=False) if our and their]
        return Spread.of(ratios) if ratios else None

    def failures(self) -> Iterator[str]:
        for (row, contender), series in self.series.items():
            for failure in series.failures:
                yield f"failed: {self.setting.title}, {row.name}, {contender.name}: {failure}"

    def missed_targets(self) -> Iterator[str]:
        for row in self.rows:
            ratio = self.ratio(row, ZKFENCE, KAZOO)
            if ratio and row.target and ratio.median < row.target:
                yield f"below target: {self.setting.title}, {row.name}: {ratio.median:.2f} < {row.target:g}"

    def to_json(self) -> dict[str, Any]:
        return {
            "servers": self.setting.servers,
            "fsync": self.setting.fsync,
            "link": self.setting.link,
            "rows": {
                row.name: {each.name: self.series[row, each].to_json() for each in self.contenders} for row in self.rows
            },
        }
