"""Lists the marks, one page of the primary key at a time."""

from functools import partial
from typing import Final
from urllib.parse import unquote

from .._listing import PAGE_SIZE, Listed
from ._protocol import PostgresProtocol
from ._schema import MARK_COLUMNS, mark_of, to_ascii
from ._steps import Steps

_PAGE: Final = f"""
    SELECT m.resource, {MARK_COLUMNS} FROM {{marks}} AS m
    WHERE m.resource >= %s ORDER BY m.resource LIMIT {PAGE_SIZE}"""  # noqa: S608  # constants


def read_page(protocol: PostgresProtocol, prefix: str, start: str) -> Steps[tuple[list[Listed], str | None]]:
    """Return the marks from the key ``start`` on, and the next page's ``start``, or ``None`` at the end."""
    first = to_ascii(prefix)
    rows = yield from protocol.query("", protocol.tables.statement(_PAGE, max(first, start)))
    page = []
    for key, *columns in rows:
        resource = unquote(key or b"")
        page.append(Listed(resource, partial(mark_of, resource, columns)))
    if len(rows) < PAGE_SIZE or not (last := (rows[-1][0] or b"").decode()).startswith(first):
        return page, None
    return page, last + " "  # no character of an encoded name sorts before a space
