"""Reads Linux's ``/proc``, in which any process or thread can exit during a scan."""

from contextlib import suppress
from pathlib import Path


def read_stats(directory: str) -> dict[int, list[str]]:
    """Return the ``stat`` fields of each process in ``/proc``, or of each thread in ``/proc/PID/task``, by ID.

    The fields start after the name: state, parent's ID, and so on. Entries that have exited or are hidden are omitted.
    """
    found = {}
    # After an exit, even stat() can fail with ESRCH instead of ENOENT, which Path.glob() and exists() may raise.
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        for entry in Path(directory).iterdir():
            if entry.name.isdigit():
                with suppress(OSError):
                    # The name is in parentheses, and may contain more of them, or invalid UTF-8.
                    found[int(entry.name)] = (entry / "stat").read_bytes().rpartition(b")")[2].decode().split()
    return found
