"""Starting and restarting the campaign's worker processes."""

import os
import random
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.compat.tools.baselines import LAST_RELEASE, sources_of
from zkfence_receivers.testing._process import ServerProcess, Workspace

ROOT: Final = Path(__file__).parents[1]
# The programs that get an extra worker of each release. Users upgrade from the last release. 0.2.0 knows nothing of
# floors, so it shows that the store enforces them.
_EARLIER_RELEASES: Final = {"0.2.0": ("orders",), LAST_RELEASE: ("orders", "carts", "warehouses")}


def packages_of(checkout: Path) -> list[Path]:
    return [checkout / "zkfence", checkout / "receivers" / "zkfence_receivers"]


def link_library(checkout: Path, directory: Path) -> Path:
    """Create a directory with symlinks to the checkout's two packages.

    Putting the whole checkout on the import path would shadow `campaign`.
    """
    directory.mkdir()
    for package in packages_of(checkout):
        (directory / package.name).symlink_to(package)
    return directory


def previous_workers(programs: Sequence[str], directory: Path) -> dict[str, Path]:
    """Return the library path of each extra worker that runs an earlier release."""
    libraries: dict[str, Path] = {}
    for release, its_programs in _EARLIER_RELEASES.items():
        names = [f"{program}-v{release}" for program in its_programs if program in programs]
        if not names:
            continue
        try:
            sources = sources_of(release, directory / release)
        except (pytest.skip.Exception, FileNotFoundError) as error:
            sys.stderr.write(f"skipped: the workers of release {release} ({error})\n")
        else:
            libraries |= dict.fromkeys(names, link_library(sources, directory / f"library-{release}"))
    return libraries


def run_module(process: ServerProcess, module: str, *arguments: str, library: Path = ROOT) -> None:
    """Start ``python -m module arguments``, with a PYTHONPATH that works from any working directory."""
    paths = os.pathsep.join([str(library), str(ROOT), str(ROOT / "receivers")])
    process.start(["env", f"PYTHONPATH={paths}", sys.executable, "-m", module, *arguments])


class Workers:
    """A group of restartable worker processes, which are stopped when the workspace closes."""

    def __init__(
        self, workspace: Workspace, option_files: Mapping[str, Path], module: str, libraries: Mapping[str, Path]
    ) -> None:
        """Create the group. ``option_files`` maps each worker's name to its options file."""
        self._option_files = option_files
        self._module = module
        self._libraries = libraries
        self.processes = {name: ServerProcess(workspace, name) for name in option_files}
        self.crashes: list[str] = []  # name and log tail of each worker that exited unexpectedly

    def start_missing(self) -> None:
        """Start all workers that are not running, without recording a crash."""
        for worker in self.processes.values():
            if not worker.running:
                self.start_one(worker)

    def start_one(self, worker: ServerProcess) -> None:
        name = worker.name
        run_module(worker, self._module, str(self._option_files[name]), name, library=self._libraries[name])

    def restart_crashed(self) -> None:
        """Restart the workers that exited unexpectedly, and record each crash."""
        for worker in self.processes.values():
            if not worker.running:
                self.crashes.append(f"{worker.name} exited unexpectedly:\n{worker.log_tail()}")
                self.start_one(worker)

    def choose_one(self, rng: random.Random) -> ServerProcess:
        self.restart_crashed()
        return rng.choice(list(self.processes.values()))
