"""The ``max_hold`` option of ZooKeeper and etcd locks."""

import math
from contextlib import suppress

from zkfence_receivers._shared._durations import Duration, seconds


def parse_max_hold(value: Duration | None) -> float:
    """Return the limit in seconds, which is infinite for ``None``."""
    if value is None:
        return math.inf
    with suppress(ValueError):  # its message would recommend zero
        if not isinstance(value, bool) and (limit := seconds(value, "max_hold")):
            return limit
    raise ValueError(
        f'max_hold must be a positive number of seconds, a duration such as "2m", or None for no limit, got {value!r}'
    )


def overdue_reason(max_hold: float) -> str:
    return f"it was held for longer than max_hold ({max_hold:g} s)"
