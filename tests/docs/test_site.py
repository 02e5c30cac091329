"""Build the documentation site to detect broken references and pages missing from the navigation."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.long
def test_site_builds_without_warnings(tmp_path: Path) -> None:
    build = ["-m", "sphinx", "--quiet", "--fail-on-warning", "--keep-going", "-c", "docs", "-b", "dummy"]

    built = subprocess.run(
        [sys.executable, *build, ROOT, tmp_path], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert built.returncode == 0, built.stderr
