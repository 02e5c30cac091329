"""Per-process wall clock offsets, for simulating clock skew without changing the system clock."""

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from unittest import mock

from zkfence_receivers.testing._process import Workspace

_SOURCE: Final = Path(__file__).with_name("_wall_clock.c")


class Clocks:
    """Controller for the wall clocks of a set of processes. Monotonic clocks are not affected."""

    def __init__(self, folder: Path, names: Iterable[str]) -> None:
        self._folder = folder
        for name in names:
            (folder / name).write_bytes(bytes(1))

    def set(self, name: str, hours: int) -> None:
        """Offset the process's wall clock by ``hours``, which may be negative. The offset survives a restart."""
        with (self._folder / name).open("r+b") as file:  # the process has memory-mapped the file, so do not truncate it
            file.write(hours.to_bytes(1, signed=True))


@contextmanager
def open_clocks(names: Iterable[str]) -> Iterator[Clocks | None]:
    """Enable clock offsets for processes started within the context whose working directory is named in ``names``.

    Yield ``None`` if the platform is not Linux or has no C compiler.
    """
    workspace = Workspace("clocks")
    try:
        workspace.path.chmod(0o755)  # PostgreSQL runs as a different user
        library = workspace.path / "wall_clock.so"
        if not _build(library):
            yield None
            return
        with mock.patch.dict(os.environ, LD_PRELOAD=str(library), CAMPAIGN_CLOCKS=str(workspace.path)):
            yield Clocks(workspace.path, names)
    finally:
        workspace.close()


def _build(library: Path) -> bool:
    if sys.platform != "linux":
        return False
    command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(_SOURCE), "-ldl"]
    try:
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False
