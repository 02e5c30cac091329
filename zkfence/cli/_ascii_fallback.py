"""ASCII fallbacks for output streams that cannot encode every character."""

from __future__ import annotations

import codecs
import io
from typing import Final, TextIO

_ERROR_HANDLER: Final = "zkfence.plain"
_ASCII: Final = {"┌": "+", "└": "+", "│": "|", "─": "-", "▒": "#", "…": "...", "►": ">", "◄": "<"}


def _replace_unencodable(error: UnicodeError) -> tuple[str, int]:
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    return "".join(_ASCII.get(each) or each.encode("ascii", "backslashreplace").decode() for each in text), error.end


def enable_ascii_fallback(*streams: TextIO) -> None:
    """Make ``streams`` replace unencodable characters instead of raising UnicodeEncodeError."""
    codecs.register_error(_ERROR_HANDLER, _replace_unencodable)
    for stream in streams:
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors=_ERROR_HANDLER)
