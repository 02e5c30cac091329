"""SQLAlchemy's URLs, which name a driver: ``postgresql+asyncpg://…``."""

from __future__ import annotations

import re
from typing import Final

# Not every SQLite driver: pysqlcipher's files are encrypted.
_DRIVER: Final = re.compile(r"^(?:(postgresql|mysql|mariadb)\+\w+|(sqlite)\+(?:pysqlite|aiosqlite))(?=://)")
_ASYNCPG_SSL: Final = re.compile(r"(?<=[?&])ssl=(?=(?:disable|allow|prefer|require|verify-ca|verify-full)(?:&|$))")


def without_driver(url: str) -> str:
    """Return the URL of the same database for the receiver, which has its own driver."""
    if url.startswith("postgresql+asyncpg://"):
        url = _ASYNCPG_SSL.sub("sslmode=", url)
    return _DRIVER.sub(r"\1\2", url)
