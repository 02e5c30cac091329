"""Information about the machine and the source revision being benchmarked."""

import os
import platform
import re
import subprocess
from importlib.metadata import version
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]


def describe() -> dict[str, str]:
    """Return descriptions of the processor, operating system, Python version and zkfence version."""
    return {
        "processor": f"{os.cpu_count()} cores, {_processor()}",
        "system": f"{platform.system()} {platform.release()}, load {os.getloadavg()[0]:.2f} at the start",
        "Python": f"{platform.python_implementation()} {platform.python_version()}",
        "zkfence": f"{version('zkfence')}, {_commit()}",
    }


def _processor() -> str:
    try:
        names = re.findall(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    except OSError:
        names = []
    return names[0] if names else platform.machine()


def _commit() -> str:
    """Return the git commit of the source tree, or "no commit" if it is unavailable."""
    try:
        result = subprocess.run(
            ["git", "describe", "--always", "--dirty"], cwd=_ROOT, capture_output=True, text=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return "no commit"
    return f"commit {result.stdout.strip()}"
