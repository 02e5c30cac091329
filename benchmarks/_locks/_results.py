"""Measurements of the lock benchmark and the statistics derived from them."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from .._common._summary import Summary
from ._contender import KAZOO, ZKFENCE, Contender
from ._row import IDLE, Row
from ._servers import Setting


@dataclass(frozen=True, slots=True)
class Cell:
    """One measurement: total acquire/release cycles per second, and the duration of each acquire in seconds."""

    rate: float
    waits: Sequence[float]


@dataclass(slots=True)
class Series:
    """The measurements of one implementation in one scenario, one per round. A failed round is ``None``."""

    cells: list[Cell | None] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @property
    def rate(self) -> Summary | None:
        rates = [cell.rate for cell in self.cells if cell]
        return Summary.of(rates) if rates else None

    def wait(self, percentile: int) -> float | None:
        """Return a nearest-rank percentile of the acquire times of all rounds, in seconds."""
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
    """The measurements for one server setting. Series that were not measured are empty."""

    def __init__(self, setting: Setting, contenders: Sequence[Contender], rows: Sequence[Row]) -> None:
        self.setting = setting
        self.contenders = contenders
        self.rows = [row for row in rows if not (row is IDLE and setting.link)]
        self.rate_rows = [row for row in rows if row is not IDLE]
        self.series = {(row, contender): Series() for row in self.rows for contender in contenders}

    def ratio(self, row: Row, subject: Contender, baseline: Contender) -> Summary | None:
        """Return the ratio of the rates, or ``None`` if there is no round in which both succeeded.

        Rates are compared within each round, so that background load affects both equally.
        """
        ours, theirs = (self.series.get((row, each), Series()).cells for each in (subject, baseline))
        ratios = [our.rate / their.rate for our, their in zip(ours, theirs, strict=False) if our and their]
        return Summary.of(ratios) if ratios else None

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
