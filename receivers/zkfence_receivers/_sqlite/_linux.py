"""What Linux tells of a database file: which process has the write lock."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

LOCKS: Final = Path("/proc/locks")
_WRITE_LOCK: Final = 120  # its byte in the -shm file, part of SQLite's file format


def holder_of(path: str) -> int | None:
    """The id of the process that has the database's write lock; ``None`` where nobody has it, or where it cannot be
    found out (not Linux, another container).

    The lock is looked up and not asked for: to open the file and close it would drop this process's own locks.
    """
    try:
        status = os.stat(f"{path}-shm")  # noqa: PTH116
        lines = LOCKS.read_text().splitlines()
    except OSError:
        return None
    file = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    for line in lines:
        # "1: POSIX  ADVISORY  WRITE pid major:minor:inode start end"; those who wait have a "->" in it.
        fields = line.split()
        if len(fields) == 8 and fields[3] == "WRITE" and fields[5] == file and fields[7].isdigit():
            first, last, pid = int(fields[6]), int(fields[7]), int(fields[4])
            if first <= _WRITE_LOCK <= last:
                return pid if pid > 0 else None
    return None
