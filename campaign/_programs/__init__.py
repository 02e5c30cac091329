"""Realistic application workloads, called programs. Each has a lock and two workers that append to a ledger.

Each program module ``_NAME`` defines a context manager ``jobs(context)``, which yields a function that runs one job.
"""

from collections.abc import Mapping
from typing import Final

PROGRAMS: Final[Mapping[str, str | None]] = {
    "sqlalchemy": "postgres",
    "django": "postgres",
    "transfer": "postgres",
    "psycopg2": "postgres",
    "rogue": "postgres",
    "mariadb": "mariadb",
    "warehouses": "redis",
    "pool": "redis",
    "fcall": "redis",
    "orders": "postgres",
    "carts": "redis",
    "value_postgres": "postgres",
    "value_mariadb": "mariadb",
    "value_redis": "redis",
    "stream": "files",
    "dataset": "files",
    "run": None,
}
"""Maps each program to the store that it requires."""

BANKING: Final = ("transfer", "psycopg2", "rogue", "mariadb", "warehouses")
"""The programs that use the accounts in `_bank`."""

VALUES: Final = ("value_postgres", "value_mariadb", "value_redis")
"""The programs whose ledger is a receiver's value. They share the module `_value`."""

UNFENCED: Final = "run"
"""The program that must never be paused.

Its writes are unfenced, so it is safe only if `zkfence run` can terminate the command in time.
"""

LIMITED: Final = "stream"
"""The program whose lock has a ``max_hold``. Its holder hangs with a live session, so only that frees the lock."""


def module_of(program: str) -> str:
    return f"{__package__}._{'value' if program in VALUES else program}"


def workers_of(program: str) -> list[str]:
    return [f"{program}-{number}" for number in range(2)]


def program_of(worker: str) -> str:
    return worker.rpartition("-")[0]
