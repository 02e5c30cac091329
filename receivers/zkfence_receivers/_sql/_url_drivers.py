"""Support for SQLAlchemy URLs, which name a driver: ``postgresql+asyncpg://…``."""

import re
from typing import Final

# pysqlcipher is excluded, because its files are encrypted.
_DRIVER: Final = re.compile(r"^(?:(postgresql|mysql|mariadb)\+\w+|(sqlite)\+(?:pysqlite|aiosqlite))(?=://)")
_ASYNCPG_SSL: Final = re.compile(r"(?<=[?&])ssl=(?=(?:disable|allow|prefer|require|verify-ca|verify-full)(?:&|$))")


def without_driver(url: str) -> str:
    """Remove the driver from a SQLAlchemy URL. The receiver always uses its own driver."""
    if url.startswith("postgresql+asyncpg://"):
        url = _ASYNCPG_SSL.sub("sslmode=", url)
    return _DRIVER.sub(r"\1\2", url)
