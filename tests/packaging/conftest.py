"""The wheel as a user gets it: built from this tree, installed into an environment outside of it, without a network."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WHEELHOUSE = Path(sys.prefix) / "wheelhouse"


@dataclass(frozen=True, slots=True)
class Environment:
    """A virtual environment, and a folder to work in that is not the repository."""

    folder: Path
    workplace: Path

    def run(self, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a program of the environment; its exit status is the caller's to judge."""
        return subprocess.run(
            [self.folder / "bin" / program, *arguments],
            cwd=self.workplace,
            env={key: value for key, value in os.environ.items() if not key.startswith("PYTHON")},
            capture_output=True,
            text=True,
            timeout=120,
        )


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel of this tree, as ``make wheel`` builds it."""
    dist = tmp_path_factory.mktemp("dist")
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", dist], cwd=ROOT, check=True)
    (built,) = dist.iterdir()
    return built


@pytest.fixture(scope="session")
def bare(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    """An environment with the wheel, no extra, and what pip resolves for it."""
    return install(str(wheel), tmp_path_factory)


@pytest.fixture(scope="session")
def from_git(tmp_path_factory: pytest.TempPathFactory) -> Environment:
    """Installed from the URL of a repository with a snapshot of this tree, uncommitted changes included."""
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    repository = tmp_path_factory.mktemp("repository")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "--git-dir", repository / ".git"]
    environment = {"PATH": os.environ["PATH"]}  # without the user's hooks, signing and GIT_* variables
    for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message", "Snapshot"]):
        subprocess.run([*git, "--work-tree", ROOT, *command], cwd=ROOT, env=environment, check=True)
    return install(f"git+{repository.as_uri()}", tmp_path_factory)


def install(requirement: str, tmp_path_factory: pytest.TempPathFactory) -> Environment:
    if not WHEELHOUSE.is_dir():
        pytest.fail(f"{WHEELHOUSE} is missing: `make setup` puts the packages of constraints.txt there", pytrace=False)
    made = Environment(tmp_path_factory.mktemp("venv"), tmp_path_factory.mktemp("workplace"))
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", made.folder], check=True)
    offline = ["--isolated", "--no-index", "--find-links", WHEELHOUSE]
    pip = [sys.executable, "-m", "pip", "--python", made.folder / "bin" / "python"]  # which the new one can do without
    installed = subprocess.run(
        [*pip, "install", *offline, "--no-cache-dir", requirement], capture_output=True, text=True
    )
    assert installed.returncode == 0, installed.stderr
    return made
