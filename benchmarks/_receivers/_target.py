"""Target ratios of fenced to unfenced throughput."""

from __future__ import annotations

from typing import Final

from ._pair import Pair
from ._row import Row

_ANY: Final = "any"
_TARGETS: Final = {
    ("redis", "1"): 0.8,
    ("redis-pipelined", "1"): 0.55,
    ("redis-saturated", "1"): 0.55,
    ("redis-batch", "1"): 0.7,
    ("file", "1"): 0.95,
    ("file", "4-many"): 0.95,
    ("postgres", _ANY): 0.7,
    ("postgres-job", "1"): 0.6,
    ("postgres-protected", "1"): 0.91,
    ("mysql-job", "1"): 0.45,
    ("mysql-protected", "1"): 0.91,
    ("sqlite", _ANY): 0.9,
}


def target_of(pair: Pair, row: Row) -> float | None:
    shape = row.name.rpartition("-")[0]
    return _TARGETS.get((pair.name, shape), _TARGETS.get((pair.name, _ANY)))
