"""The recorded baselines: their commits, sources and files."""

from __future__ import annotations

import io
import json
import os
import subprocess
import zipfile
from pathlib import Path
from typing import Any, Final

import pytest

COMPAT: Final = Path(__file__).parents[1]
TOP: Final = COMPAT.parents[1]
RELEASES: Final = {  # oldest first
    "0.1.0": "b72b9cb",
    "071ce48": "071ce48",
    "0.2.0": "2f97153",
    "0.3.0": "ea9a44b8",
    "0.4.0": "a64c62f5",
    "0.5.0": "8906fcde",
    "0.5.1": "b05feeb6",
    "0.5.2": "b469d21c",
    "0.5.3": "e053a2ec",
    "0.5.4": "626e2b25",
    "0.5.5": "0eaec39d",
    "0.5.6": "f66142bb",
    "0.5.7": "f7066261",
    "0.5.8": "6d09c7e4",
    "0.5.9": "5f702645",
    "0.5.10": "f2d50749",
    "0.5.11": "8c9d253f",
    "0.6.0": "f1d0ceed",
    "0.6.1": "c2f620ed",
    "0.6.2": "91a6500e",
    "0.6.3": "bf991631",
    "0.6.4": "898bf8b9",
    "0.6.5": "f2f90df8",
    "0.6.6": "20dab98a",
    "0.6.7": "401ad255",
}
# These changed no stored format, Lua code, SQL routine or protocol, so their workers behave like their predecessor's.
_SAME_PROTOCOLS: Final = {f"0.5.{patch}" for patch in range(2, 12)} | {f"0.6.{patch}" for patch in range(8)}


def since(release: str) -> list[str]:
    """Return the names of this baseline and all later ones."""
    names = list(RELEASES)
    return names[names.index(release) :]


def workers_since(release: str) -> list[Any]:
    """Like `since`, as parameters of a test that runs old workers. Only `make long` runs the redundant ones."""
    names = since(release)
    redundant = _SAME_PROTOCOLS.intersection(names[1:-1])
    return [pytest.param(name, marks=[pytest.mark.long] if name in redundant else []) for name in names]


def inherited(path: Path) -> Path | None:
    """Return a baseline's file, falling back to earlier baselines because unchanged files are stored only once."""
    return path if path.exists() else earlier(path)


def earlier(path: Path) -> Path | None:
    """Return the newest version of a baseline's file among the baselines before it."""
    names, (release, *parts) = list(RELEASES), path.relative_to(COMPAT).parts
    candidates = (COMPAT.joinpath(name, *parts) for name in reversed(names[: names.index(release)]))
    return next((each for each in candidates if each.exists()), None)


def recorded_interface(release: str) -> dict[str, Any]:
    """Return a baseline's interface. Each ``interface.json`` has only the entries that are new or have changed."""
    found: dict[str, Any] = {}
    for name in list(RELEASES)[: list(RELEASES).index(release) + 1]:
        if (path := COMPAT / name / "interface.json").exists():
            found = _merged(found, json.loads(path.read_text()))
    return found


def _merged(before: Any, changes: Any) -> Any:
    if isinstance(before, dict) and isinstance(changes, dict):
        return before | {key: _merged(before.get(key), value) for key, value in changes.items()}
    return changes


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
