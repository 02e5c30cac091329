"""`zkfence docs` shows the users' pages, here those of the clone."""

from __future__ import annotations

import subprocess
import sys

import pytest


def _docs(*arguments: str) -> subprocess.CompletedProcess[str]:
    code = "from zkfence.cli import main; main()"
    return subprocess.run([sys.executable, "-c", code, "docs", *arguments], capture_output=True, text=True, check=False)


def test_it_lists_the_pages_with_their_titles() -> None:
    listed = _docs()

    assert listed.returncode == 0
    assert ["security", "Security"] in [line.split(maxsplit=1) for line in listed.stdout.splitlines()]


@pytest.mark.parametrize("name", ["locks", "locks.md", "docs/locks.md"])
def test_it_shows_a_page_by_the_name_that_links_have(name: str) -> None:
    assert _docs(name).stdout.startswith("# Locks\n")


def test_what_tests_are_told_in_a_comment_is_not_shown() -> None:
    shown = _docs("security").stdout
    assert "<!--" not in shown
    assert "## TLS\n\n```python" in shown


def test_it_says_which_pages_there_are_instead() -> None:
    shown = _docs("lock")

    assert shown.returncode == 2
    assert "'lock'" in shown.stderr
    assert "locks" in shown.stderr


@pytest.mark.parametrize("name", ["changelog", "CHANGELOG.md"])
def test_changelog_is_shown(name: str) -> None:
    assert _docs(name).stdout.startswith("# Changelog\n")


@pytest.mark.parametrize("command", ["docs", "verify"])
def test_misplaced_url_password_is_not_printed(command: str) -> None:
    arguments = [sys.executable, "-c", "from zkfence.cli import main; main()", command, "postgresql://app:hunter2@db/x"]
    result = subprocess.run(arguments, capture_output=True, text=True, check=False)

    assert result.returncode == 2
    assert "hunter2" not in result.stdout + result.stderr
