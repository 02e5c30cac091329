"""Keeps Alembic's autogenerate from dropping the receivers' tables."""

from __future__ import annotations

from typing import Any, Final

# PostgreSQL's tables have no prefix and can be in any schema, so they are recognised by their columns.
_POSTGRES_COLUMNS: Final = {
    "marks": ("resource", "token"),
    "data": ("resource", "data"),
    "resets": ("resource", "record"),
    "outbox": ("resource", "tries"),
    "floors": ("prefix", "token"),
    "unfenced_writes": ("resource", "table_name"),
}


def alembic_include_object(item: Any, name: str | None, type_: str, reflected: bool, compare_to: object) -> bool:
    """Return false for the tables of a PostgreSQL, MySQL or SQLite receiver, unless your models define them.

    Pass it to Alembic as ``context.configure(…, include_object=alembic_include_object)``.
    """
    if type_ != "table" or not reflected or compare_to is not None or name is None:
        return True
    if name in _POSTGRES_COLUMNS:
        return not all(column in item.columns for column in _POSTGRES_COLUMNS[name])
    return not name.startswith("zkfence_")
