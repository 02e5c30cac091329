"""Keeps Alembic's autogenerate from dropping the receivers' tables."""

from typing import Any, Final

# The MySQL and SQLite receivers' table names start with "zkfence_". The PostgreSQL receiver's have no prefix and can be
# in any schema, so a name such as "data" could also be the user's. Such a table counts as the receiver's only if it has
# these columns.
_POSTGRES_COLUMNS: Final = {
    "marks": ("resource", "token"),
    "data": ("resource", "data"),
    "resets": ("resource", "record"),
    "outbox": ("resource", "tries"),
    "floors": ("prefix", "token"),
    "unfenced_writes": ("resource", "table_name"),
}


def alembic_include_object(item: Any, name: str | None, type_: str, reflected: bool, compare_to: object) -> bool:
    """Hide the tables of a PostgreSQL, MySQL or SQLite receiver from Alembic's autogenerate.

    Autogenerate would otherwise write a migration that drops them, because they are not among your models. Pass this
    function as ``context.configure(…, include_object=alembic_include_object)``. It returns false for a receiver's table
    that your models do not define, and true for every other object.
    """
    if type_ != "table" or not reflected or compare_to is not None or name is None:
        return True
    if name in _POSTGRES_COLUMNS:
        return not all(column in item.columns for column in _POSTGRES_COLUMNS[name])
    return not name.startswith("zkfence_")
