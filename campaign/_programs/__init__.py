"""Programs as users write them. Each has its own lock and two workers, which append entries to a ledger.

A module ``_NAME`` has a context manager ``jobs(context)`` that yields the function for one job.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

PROGRAMS: Final[Mapping[str, str | None]] = {
    "sqlalchemy": "postgres",
    "django": "postgres",
    "transfer": "postgres",
    "psycopg2": "postgres",
    "rogue": "postgres",
    "mariadb": "mariadb",
    "pool": "redis",
    "fcall": "redis",
    "orders": "postgres",
    "carts": "redis",
    "stream": "files",
    "dataset": "files",
    "run": None,
}
"""The store that each program needs."""

BANKING: Final = ("transfer", "psycopg2", "rogue", "mariadb")
"""These programs use the protected tables of `_bank`."""

UNFENCED: Final = "run"
"""Its command is protected only by being terminated in time, which a paused machine cannot do: never pause it."""


def workers_of(program: str) -> list[str]:
    return [f"{program}-{number}" for number in range(2)]


def program_of(worker: str) -> str:
    return worker.rpartition("-")[0]
