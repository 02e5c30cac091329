"""The recorded baselines: their commits, sources and files."""

import io
import os
import subprocess
import zipfile
from pathlib import Path
from typing import Final

import pytest

COMPAT: Final = Path(__file__).parents[1]
TOP: Final = COMPAT.parents[1]
# The releases that changed what is stored, oldest first, and the last release.
RELEASES: Final = {
    "0.1.0": "b72b9cb",
    "071ce48": "071ce48",
    "0.2.0": "2f97153",
    "0.3.0": "ea9a44b8",
    "0.4.0": "a64c62f5",
    "0.5.0": "8906fcde",
    "0.5.1": "b05feeb6",
    "0.6.8": "36d53387",
    "0.7.0": "dec0c118",
    "0.9.0": "efafd302",
    "0.10.0": "a18f4b9b",
    "0.11.0": "8eff99b7",
}
LAST_RELEASE: Final = list(RELEASES)[-1]


def inherited(path: Path) -> Path | None:
    """Return a baseline's file, falling back to earlier baselines because unchanged files are stored only once."""
    return path if path.exists() else earlier(path)


def earlier(path: Path) -> Path | None:
    """Return the newest version of a baseline's file among the baselines before it."""
    names, (release, *parts) = list(RELEASES), path.relative_to(COMPAT).parts
    candidates = (COMPAT.joinpath(name, *parts) for name in reversed(names[: names.index(release)]))
    return next((each for each in candidates if each.exists()), None)


def name_of(dump: Path) -> str:
    return f"{dump.stem} of {dump.parent.name}"


def sources_of(release: str, folder: Path) -> Path:
    """Extract a release's packages from git into ``folder`` and return that directory."""
    command = ["git", "archive", "--format=zip", RELEASES[release], "zkfence", "receivers"]
    archive = subprocess.run(command, cwd=TOP, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"not a clone with commit {RELEASES[release]} in it: {archive.stderr.decode().strip()}")
    with zipfile.ZipFile(io.BytesIO(archive.stdout)) as files:
        files.extractall(folder)
    return folder


def environment_for(sources: Path) -> dict[str, str]:
    """Return the environment for a subprocess that imports both packages from ``sources``."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (sources, sources / "receivers")))}
