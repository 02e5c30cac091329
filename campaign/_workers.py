"""The worker processes: they are started, chosen for a fault, and started again."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import pytest

from tests.compat.tools.baselines import sources_of
from zkfence_receivers.testing._process import ServerProcess, Workspace

ROOT: Final = Path(__file__).parents[1]


def packages_of(checkout: Path) -> list[Path]:
    return [checkout / "zkfence", checkout / "receivers" / "zkfence_receivers"]


def link_library(checkout: Path, directory: Path) -> Path:
    """A directory with only the checkout's two packages: the checkout itself would shadow this campaign."""
    directory.mkdir()
    for package in packages_of(checkout):
        (directory / package.name).symlink_to(package)
    return directory


def previous_workers(programs: Sequence[str], directory: Path) -> dict[str, Path]:
    """The library of each additional worker that runs the last release without temporary locks and floors."""
    if "orders" not in programs:
        return {}
    directory.mkdir()
    try:
        sources = sources_of("0.2.0", directory / "sources")
    except (pytest.skip.Exception, FileNotFoundError) as error:
        sys.stderr.write(f"skipped: the worker of the previous release ({error})\n")
        return {}
    return {"orders-previous": link_library(sources, directory / "library")}


def run_module(process: ServerProcess, module: str, *arguments: str, library: Path = ROOT) -> None:
    """``python -m module arguments``, wherever its folder is."""
    paths = os.pathsep.join([str(library), str(ROOT), str(ROOT / "receivers")])
    process.start(["env", f"PYTHONPATH={paths}", sys.executable, "-m", module, *arguments])


class Workers:
    """They come back when they are killed, and end with the workspace, however that does."""

    def __init__(
        self, workspace: Workspace, option_files: Mapping[str, Path], module: str, libraries: Mapping[str, Path]
    ) -> None:
        """``option_files``: the file with the options of each worker, by its name."""
        self._option_files = option_files
        self._module = module
        self._libraries = libraries
        self.processes = {name: ServerProcess(workspace, name) for name in option_files}
        self.crashes: list[str] = []  # which worker has ended by itself, and the end of its log

    def start_missing(self) -> None:
        """Start those that are missing. Nobody but a fault may have ended them, and faults start them again."""
        for worker in self.processes.values():
            if not worker.running:
                self.start_one(worker)

    def start_one(self, worker: ServerProcess) -> None:
        name = worker.name
        run_module(worker, self._module, str(self._option_files[name]), name, library=self._libraries[name])

    def restart_crashed(self) -> None:
        """Start workers again that have ended by themselves, and note it."""
        for worker in self.processes.values():
            if not worker.running:
                self.crashes.append(f"{worker.name} exited unexpectedly:\n{worker.log_tail()}")
                self.start_one(worker)

    def choose_one(self, choose: random.Random) -> ServerProcess:
        self.restart_crashed()
        return choose.choice(list(self.processes.values()))
