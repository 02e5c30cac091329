"""Disk flush counts from the Linux kernel's block device statistics."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_FLUSHES: Final = 15  # field index in /sys/dev/block/*/stat (Linux 5.5 and later)


class FlushCounter:
    """Counter of completed flushes on the disks of ``folders``. It includes all processes, so use an idle machine."""

    def __init__(self, *folders: Path) -> None:
        devices = {folder.stat().st_dev for folder in folders}
        self._stats = [Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat") for device in devices]

    def now(self) -> int | None:
        """Return the current flush count, or ``None`` if the platform is not Linux or there is no block device."""
        counts = [count for stat in self._stats if (count := _count(stat)) is not None]
        return sum(counts) if counts else None


def _count(stat: Path) -> int | None:
    try:
        return int(stat.read_text(encoding="ascii").split()[_FLUSHES])
    except OSError, IndexError:
        return None
