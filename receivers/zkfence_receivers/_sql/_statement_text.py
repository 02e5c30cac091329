"""Reads the SQL of a user's statement, in every form that a driver accepts."""

from string.templatelib import Template
from typing import Any


def sql_of(statement: Any) -> str:
    """Return the statement's text. Values and identifiers become ``?``, so that nothing is converted twice."""
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    if isinstance(statement, Template):  # psycopg's format q inserts SQL
        parts = (each if isinstance(each, str) else each.format_spec == "q" and each.value for each in statement)
        return "".join(map(sql_of, parts))
    kinds = [kind.__name__ for kind in type(statement).__mro__]  # psycopg and psycopg2 each have these classes
    if "Composed" in kinds:
        return "".join(map(sql_of, statement))
    return statement.as_string(None) if "SQL" in kinds else "?"
