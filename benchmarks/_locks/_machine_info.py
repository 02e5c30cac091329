"""Information about the machine and the versions of the compared libraries."""

import re
import subprocess
from importlib.metadata import version

from zkfence.testing._installation import find_installation

from .._common import _machine
from . import _curator


def describe() -> dict[str, str]:
    """Return the machine description, plus the Java, kazoo and Curator versions."""
    return {
        **_machine.describe(),
        "Java": _java(),
        "kazoo": version("kazoo"),
        "Curator": _curator.version(),
    }


def _java() -> str:
    output = subprocess.run([find_installation().java, "-version"], capture_output=True, text=True, check=False).stderr
    match = re.search(r'version "([^"]+)"', output)
    return match[1] if match else "?"
