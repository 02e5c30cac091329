"""Parsing of durations in arguments, flags, environment variables and store URLs."""

import re
from datetime import timedelta
from numbers import Real
from typing import Final

type Duration = float | str | timedelta

_UNITS: Final = {"w": 604800, "d": 86400, "h": 3600, "m": 60, "s": 1, "ms": 0.001}
_WITH_UNITS: Final = re.compile("".join(rf"(?:(\d+(?:\.\d*)?|\.\d+) *{unit} *)?" for unit in _UNITS))


def seconds(value: object, what: str) -> float:
    """Convert ``30``, ``"30"``, ``"30s"``, ``"1h30m"`` or a `timedelta` to seconds. ``what`` is the setting's name.

    Raises `TypeError` for other types, and `ValueError` for malformed strings, negative values and NaN. Zero and
    infinity are accepted: the caller decides whether they make sense.
    """
    if isinstance(value, timedelta):
        result = value.total_seconds()
    elif isinstance(value, str) and value.strip() and (match := _WITH_UNITS.fullmatch(value.strip())):
        result = sum(float(number or 0) * unit for number, unit in zip(match.groups(), _UNITS.values(), strict=True))
    elif isinstance(value, (float, int, str, Real)):
        try:
            result = float(value)
        except ValueError:
            raise ValueError(_invalid(value, what)) from None
    else:
        raise TypeError(_invalid(value, what))
    if not result >= 0:  # also true for NaN
        raise ValueError(_invalid(value, what))
    return result


def _invalid(value: object, what: str) -> str:
    return f"{what} must be a non-negative number of seconds or a duration such as 30s, 5m or 1h30m, got {value!r}"
