"""The clock of all deadlines."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

_START_TIME: Final = 19  # field 22 of proc_pid_stat(5), counted from the first field after the command name

# A lease keeps running while the machine is suspended, and Linux's monotonic clock does not.
now: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic
)
"""Seconds since some fixed moment. Clock steps do not affect it; it counts suspend where the platform can."""


def started_at(thread: object) -> float:
    """A time of `now` at which ``thread`` had not started yet; ``-inf`` if the system does not report one.

    For a greenlet, which the kernel does not know, it is the start of the process.
    """
    task = getattr(thread, "native_id", None) or os.getpid()
    try:
        fields = Path(f"/proc/self/task/{task}/stat").read_bytes().rpartition(b")")[2].split()
        started = int(fields[_START_TIME]) / os.sysconf("SC_CLK_TCK")  # of CLOCK_BOOTTIME, rounded down
    except (OSError, ValueError, IndexError):
        return -math.inf
    return started if started <= now() else -math.inf
