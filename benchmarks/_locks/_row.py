"""The lock usage scenarios, one per row of the results table."""

from dataclasses import dataclass
from typing import Final

POOL: Final = 500  # number of lock names in the shared pool


@dataclass(frozen=True, slots=True)
class Row:
    """A benchmark scenario.

    ``target`` is the rate that zkfence should reach, relative to kazoo. `_worker` documents the values of ``names`` and
    ``use``.
    """

    name: str
    title: str
    workers: int
    names: str
    use: str = "fresh"
    target: float | None = None

    @property
    def lanes(self) -> int:
        """The number of acquire/release cycles that can run in parallel."""
        return 1 if self.names == "one" else self.workers


REDIS: Final = Row("redis-1", "1 process, lock, read and write in Redis", 1, "own", "redis", 1.0)
IDLE: Final = Row("idle-1", "free lock after idle time", 1, "own", "paced")
ROWS: Final = (
    Row("uncontended-1", "1 process, kept lock object", 1, "own", "kept", 1.5),
    Row("per-use-1", "1 process, lock object per use", 1, "own", target=1.5),
    Row("shared-names-4", f"4 processes, {POOL} shared names", 4, "pool", target=1.25),
    Row("new-names-1", "1 process, new names", 1, "new", target=1.0),
    Row("new-names-8", "8 processes, new names", 8, "new", target=1.0),
    Row("one-lock-8", "8 processes, one lock, kept object", 8, "one", "kept", 1.25),
    Row("one-lock-per-use-8", "8 processes, one lock, object per use", 8, "one", target=1.25),
    REDIS,
    IDLE,
)
