"""ASCII fallbacks for output streams that cannot encode every character."""

from __future__ import annotations

import codecs
import io
from typing import Final, TextIO

_ERRORS: Final = "zkfence.plain"
_PLAIN: Final = {"┌": "+", "└": "+", "│": "|", "─": "-", "▒": "#", "…": "...", "►": ">", "◄": "<"}


def _plainly(error: UnicodeError) -> tuple[str, int]:
    """Replace unencodable characters with ASCII equivalents, or else with backslash escapes."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    text = error.object[error.start : error.end]
    return "".join(_PLAIN.get(each) or each.encode("ascii", "backslashreplace").decode() for each in text), error.end


def write_plainly(*streams: TextIO) -> None:
    """Make ``streams`` replace unencodable characters instead of raising UnicodeEncodeError."""
    codecs.register_error(_ERRORS, _plainly)
    for stream in streams:
        if isinstance(stream, io.TextIOWrapper) and stream.errors == "strict":
            stream.reconfigure(errors=_ERRORS)
