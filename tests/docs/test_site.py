"""Build the documentation site to detect broken references and pages missing from the navigation."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_site_builds_without_warnings_and_opens_only_the_current_group(tmp_path: Path) -> None:
    build = ["-m", "sphinx", "--quiet", "--fail-on-warning", "--keep-going", "-c", "docs"]

    built = subprocess.run(
        [sys.executable, *build, ROOT, tmp_path], cwd=ROOT, capture_output=True, text=True, check=False
    )

    assert built.returncode == 0, built.stderr
    page = (tmp_path / "docs/runbooks/repair.html").read_text(encoding="utf-8")
    groups = re.findall(r'<details( open)?><summary class="caption"><span[^>]*>(.*?)<', page)
    assert [caption for is_open, caption in groups if is_open] == ["Runbooks"]
    assert [caption for _, caption in groups[-3:]] == ["API reference", "Releases", "For maintainers"]
