"""Tests for `zkfence docs`, using the pages of the source checkout."""

import subprocess
import sys

import pytest


def _docs(*arguments: str) -> subprocess.CompletedProcess[str]:
    code = "from zkfence.cli import main; main()"
    return subprocess.run([sys.executable, "-c", code, "docs", *arguments], capture_output=True, text=True, check=False)


def test_lists_pages_with_titles() -> None:
    listed = _docs()

    assert listed.returncode == 0
    assert ["security", "Security"] in [line.split(maxsplit=1) for line in listed.stdout.splitlines()]


@pytest.mark.slow
def test_pages_are_grouped_in_reading_order() -> None:
    lines = _docs().stdout.splitlines()

    assert [lines[0], lines[1].split()[0]] == ["Getting started", "tutorial"]
    assert lines[lines.index("Locks") + 1].split()[0] == "locks"


@pytest.mark.parametrize("name", ["locks", "locks.md", "docs/locks/locks.md"])
def test_page_is_found_by_name_or_link_target(name: str) -> None:
    assert _docs(name).stdout.startswith("# Locks\n")


@pytest.mark.slow
def test_html_comments_are_hidden() -> None:
    shown = _docs("security").stdout
    assert "<!--" not in shown
    assert "## TLS\n\n```python" in shown


@pytest.mark.slow
def test_unknown_page_lists_available_pages() -> None:
    shown = _docs("lock")

    assert shown.returncode == 2
    assert "'lock'" in shown.stderr
    assert "locks" in shown.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["changelog", "CHANGELOG.md"])
def test_changelog_is_shown(name: str) -> None:
    assert _docs(name).stdout.startswith("# Changelog\n")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["docs", "verify"])
def test_misplaced_url_password_is_not_printed(command: str) -> None:
    arguments = [sys.executable, "-c", "from zkfence.cli import main; main()", command, "postgresql://app:hunter2@db/x"]
    result = subprocess.run(arguments, capture_output=True, text=True, check=False)

    assert result.returncode == 2
    assert "hunter2" not in result.stdout + result.stderr
