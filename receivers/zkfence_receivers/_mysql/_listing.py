"""Lists the marks, one page of the primary key at a time."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from .._listing import PAGE_SIZE, Listed
from ..words import Mark
from ._connections import MySQLSessionPool
from ._protocol import translated

_PAGE: Final = f"""
SELECT resource, mark FROM {{0}}.zkfence_resources
WHERE resource >= %s ORDER BY resource LIMIT {PAGE_SIZE}"""  # noqa: S608  # a constant


def pages(sessions: MySQLSessionPool, prefix: str) -> Iterator[list[Listed]]:
    start = prefix.encode()
    while True:
        with sessions.borrow() as session, translated(""):
            rows = session.run_on_primary("", _PAGE, start)
        yield [_listed(key, mark) for key, mark in rows if mark is not None]  # data that awaits adoption has no mark
        if len(rows) < PAGE_SIZE or not rows[-1][0].startswith(prefix.encode()):
            return
        start = rows[-1][0] + b"\0"


def _listed(key: bytes, mark: bytes) -> Listed:
    resource = key.decode(errors="replace")
    return Listed(resource, partial(Mark.from_json, mark, resource))
