"""The clock used for all deadlines."""

import math
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

_START_TIME: Final = 19  # field 22 of proc_pid_stat(5), counted from the first field after the command name

# A lease keeps running while the machine is suspended, but Linux's monotonic clock stops.
now: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic
)
"""Seconds since an arbitrary point. Unaffected by clock changes; includes suspend if the platform supports it."""


def started_at(thread: object) -> float:
    """Return a lower bound for the start time of ``thread`` on the `now` clock, or ``-inf`` if it is unknown.

    For a greenlet, which has no kernel thread, return the start time of the process.
    """
    task = getattr(thread, "native_id", None) or os.getpid()
    try:
        fields = Path(f"/proc/self/task/{task}/stat").read_bytes().rpartition(b")")[2].split()
        started = int(fields[_START_TIME]) / os.sysconf("SC_CLK_TCK")  # on CLOCK_BOOTTIME, rounded down
    except OSError, ValueError, IndexError:
        return -math.inf
    return started if started <= now() else -math.inf
