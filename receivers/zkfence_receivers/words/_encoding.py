"""Validation of lock and resource names, their encoding as path components, and strict JSON parsing."""

import json
from typing import Any, Final
from urllib.parse import quote, unquote

from ._errors import InvalidName

MAX_NAME_BYTES: Final = 255


def check_name(name: str, what: str) -> str:
    """Return ``name`` if it is a non-empty string of at most 255 bytes in UTF-8; otherwise raise `InvalidName`."""
    if not isinstance(name, str):
        raise InvalidName(f"a {what} name must be a string, got {type(name).__name__}")
    if not name:
        raise InvalidName(f"a {what} name must not be empty")
    try:
        size = len(name.encode())
    except UnicodeEncodeError as error:
        raise InvalidName(f"a {what} name must be valid Unicode, not {name!r}") from error
    if size > MAX_NAME_BYTES:
        raise InvalidName(f"a {what} name must be at most {MAX_NAME_BYTES} bytes in UTF-8, got {size}")
    return name


def encode_component(name: str) -> str:
    """Encode a string as one path component of ASCII letters, digits, ``_``, ``-``, ``~``, ``.`` and ``%XX``.

    The encoding is reversible. The result never starts with a dot, so it is never ``.``, ``..`` or a hidden name.
    """
    component = quote(name, safe="")
    return "%2E" + component[1:] if component.startswith(".") else component


def decode_component(component: str) -> str:
    """Undo `encode_component`; raises `InvalidName` for text that it cannot have produced."""
    try:
        name = unquote(component, errors="strict")
        canonical = encode_component(name)
    except UnicodeError as error:
        raise InvalidName(f"{component!r} is not an encoded name") from error
    if canonical != component:
        raise InvalidName(f"{component!r} is not an encoded name")
    return name


def load_object(text: str | bytes) -> dict[str, Any]:
    """Parse a JSON object. Raises ValueError for other input and for duplicate keys, on which parsers disagree."""
    try:
        fields = json.loads(text, object_pairs_hook=_unique)
    except (TypeError, RecursionError) as error:
        raise ValueError(str(error)) from error
    if not isinstance(fields, dict):
        raise ValueError("not a JSON object")
    return fields


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("duplicate key in JSON object")
    return fields
