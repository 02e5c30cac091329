"""`make release-check` reports each step's real result. The steps here are the targets of a small Makefile."""

import re
import shutil
import subprocess
import tomllib

import pytest

from tests.tools.pages import ROOT

SCRIPT = "scripts/release-check.sh"


def commit(repository, makefile):
    (repository / "Makefile").write_text(makefile)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in ["init"], ["add", "Makefile", SCRIPT], ["commit", "--message", "Change the targets"]:
        subprocess.run([*git, *arguments], cwd=repository, check=True, capture_output=True)


@pytest.fixture
def check(tmp_path):
    (tmp_path / "scripts").mkdir()
    shutil.copy(ROOT / SCRIPT, tmp_path / SCRIPT)
    commit(tmp_path, "demo:\n\tfalse\ndocs long:\n\ttest ! -e uncommitted\n")
    (tmp_path / "uncommitted").touch()

    def check(*steps):
        ran = subprocess.run([tmp_path / SCRIPT, *steps], capture_output=True, text=True, check=False)
        table = dict(re.findall(r"^  (\S+) +(passed|failed|not run)$", ran.stdout, re.MULTILINE))
        return ran.returncode, [table.get(step) for step in ("demo", "docs", "long")]

    return check


def test_continues_after_a_failed_step(check):
    assert check("demo", "docs") == (1, ["failed", "passed", "not run"])


def test_table_includes_earlier_results_only_for_the_same_commit(check, tmp_path):
    check("docs")
    assert check("long") == (0, ["not run", "passed", "passed"])
    commit(tmp_path, "long:\n\ttrue\n")
    assert check("long") == (0, ["not run", "not run", "passed"])


def test_unknown_step_is_rejected_before_any_step_runs(check, tmp_path):
    assert check("docs", "dcos") == (2, [None] * 3)
    assert not (tmp_path / "build").exists()


def test_required_python_is_the_one_that_is_installed_and_documented():
    version = (ROOT / ".python-version").read_text().strip()
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"] == f">={version}"
    assert f"needs Linux, Python {version} " in (ROOT / "README.md").read_text()
    assert f"FROM python:{version}-" in (ROOT / "docker/worker/Dockerfile").read_text()
