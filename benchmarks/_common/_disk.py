"""The disk that holds the temporary files, and so the data of every server."""

import os
import tempfile
from pathlib import Path
from typing import Final

from zkfence_receivers._mounts import mount_of

_FLUSHES: Final = 15  # field index in /sys/dev/block/*/stat (Linux 5.5 and later)


def use_disk() -> None:
    """Keep the temporary files of this process and its children out of memory, where fsync costs nothing."""
    for directory in (tempfile.gettempdir(), "/var/tmp"):  # noqa: S108
        if mount_of(os.path.realpath(directory)).kind not in ("tmpfs", "ramfs"):
            tempfile.tempdir = os.environ["TMPDIR"] = directory
            return
    raise SystemExit("temporary files are kept in memory, so no write would be durable; set TMPDIR to a disk")


def flushes() -> int:
    """Return how many flushes the disk has completed for all processes, or 0 if the kernel does not report that."""
    device = Path(tempfile.gettempdir()).stat().st_dev
    stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    try:
        return int(stat.read_text(encoding="ascii").split()[_FLUSHES])
    except OSError, IndexError:
        return 0
