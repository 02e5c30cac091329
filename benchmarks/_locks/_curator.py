"""Building and launching the Java worker for Curator, using Debian's jars."""

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zkfence.testing._installation import DEBIAN_JARS, find_installation

from ._options import BUILD
from ._row import POOL

_CLASSES: Final = BUILD / "classes"
_SOURCE: Final = Path(__file__).with_name("CuratorWorker.java")
# this jar's manifest lists all dependencies except the logging backend
_RECIPES: Final = DEBIAN_JARS / "curator-recipes.jar"
_NO_LOG: Final = DEBIAN_JARS / "slf4j-nop.jar"


def missing() -> str | None:
    """Return a description of the missing prerequisite, or ``None`` if Curator can run."""
    if _javac() is None:
        return "javac was not found (Debian: default-jdk-headless)"
    if not _RECIPES.exists():
        return f"{_RECIPES} was not found (Debian: libcurator-recipes-java)"
    return None


def compile_worker() -> None:
    """Compile the Java worker. Raise `subprocess.CalledProcessError` on failure."""
    javac = _javac()
    assert javac is not None
    _CLASSES.mkdir(parents=True, exist_ok=True)
    subprocess.run([javac, "--release", "11", "-d", _CLASSES, "-cp", _classpath(), _SOURCE], check=True)


def command(hosts: str, session_timeout: float) -> Sequence[str]:
    """Return the worker's command line, which uses JVM defaults except for the heap size."""
    java = [find_installation().java, "-Xmx512m", "-cp", f"{_CLASSES}{os.pathsep}{_classpath()}"]
    return [*java, "CuratorWorker", hosts, str(session_timeout), str(POOL)]


def version() -> str:
    """Return Curator's version, taken from the name of Debian's versioned jar symlink."""
    links = sorted(_RECIPES.parent.glob("curator-recipes-*.jar"))
    return links[-1].stem.removeprefix("curator-recipes-") if links else "?"


def _javac() -> str | None:
    sibling = Path(find_installation().java).with_name("javac")
    return shutil.which(sibling) or shutil.which("javac")


def _classpath() -> str:
    return os.pathsep.join(map(str, [_RECIPES, _NO_LOG]))
