"""ASCII fallbacks for output streams that cannot encode every character."""

from __future__ import annotations

import codecs
import io
from functools import partial
from typing import Final, TextIO

_ASCII: Final = {"┌": "+", "└": "+", "│": "|", "─": "-", "▒": "#", "…": "...", "►": ">", "◄": "<"}


def _replace_unencodable(original_handler: str, error: UnicodeError) -> tuple[str | bytes, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    try:  # surrogateescape, the default in the C locale, restores the original bytes of a path or an argument
        return character.encode("ascii", original_handler), error.start + 1
    except UnicodeEncodeError:
        return _ASCII.get(character) or character.encode("ascii", "backslashreplace").decode(), error.start + 1


def enable_ascii_fallback(*streams: TextIO) -> None:
    """Make ``streams`` replace unencodable characters instead of raising UnicodeEncodeError."""
    for stream in streams:
        if isinstance(stream, io.TextIOWrapper) and stream.errors in ("strict", "surrogateescape"):
            codecs.register_error(f"zkfence.{stream.errors}", partial(_replace_unencodable, stream.errors))
            stream.reconfigure(errors=f"zkfence.{stream.errors}")
