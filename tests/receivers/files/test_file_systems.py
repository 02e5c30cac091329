"""FileReceiver on freshly mounted tmpfs, ramfs (no extended attributes), ext4 and overlayfs, including full disks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("tools") / "file_systems.py"
SKIP = 77


@pytest.mark.parametrize("kind", ["tmpfs", "ramfs", "ext4", "overlay"])
def test_receiver_works_on_each_file_system(kind: str, tmp_path: Path) -> None:
    mapped = [] if os.geteuid() == 0 else ["--map-root-user"]
    command = ["unshare", *mapped, "--mount", sys.executable, str(SCRIPT), kind, str(tmp_path)]
    try:
        run = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    except FileNotFoundError:
        pytest.skip("NOT TESTED HERE: there is no unshare, to mount file systems for a test")
    if run.returncode == SKIP or "unshare" in run.stderr.partition("\n")[0]:
        pytest.skip(f"NOT TESTED HERE: {kind} cannot be mounted ({run.stdout.strip() or run.stderr.strip()})")
    assert run.returncode == 0, run.stderr
