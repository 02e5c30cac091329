"""The wheel has everything, asks for kazoo alone, and tells which extra is missing."""

from __future__ import annotations

import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from ..tools.pages import blocks
from .conftest import ROOT, Environment


@pytest.mark.parametrize(
    "name",
    [
        "zkfence/py.typed",
        "zkfence_receivers/py.typed",
        "zkfence_receivers/_redis/calls.lua",
        "zkfence_receivers/_redis/change.lua",
        "zkfence_receivers/_redis/core.lua",
        "zkfence_receivers/admit_vectors.json",
    ],
)
def test_has_what_is_no_python_module(wheel: Path, name: str) -> None:
    assert name in zipfile.Path(wheel).root.namelist()


def test_is_made_from_the_source_distribution_too(wheel: Path, tmp_path: Path) -> None:
    build = [sys.executable, "-m", "hatchling", "build", "-d", tmp_path]
    subprocess.run([*build, "-t", "sdist"], cwd=ROOT, check=True)
    (sdist,) = tmp_path.glob("*.tar.gz")
    subprocess.run(["tar", "-xf", sdist, "-C", tmp_path], check=True)  # Debian's Python 3.11 has no filter for it yet
    subprocess.run([*build, "-t", "wheel"], cwd=tmp_path / sdist.name.removesuffix(".tar.gz"), check=True)

    assert (tmp_path / wheel.name).read_bytes() == wheel.read_bytes()


def test_its_description_has_no_link_that_only_a_clone_can_follow(bare: Environment) -> None:
    shown = bare.run(
        "python", "-c", "from importlib.metadata import metadata; print(metadata('zkfence')['Description'])"
    )

    assert "pip install" in shown.stdout
    assert re.findall(r"\]\((?!https://)[^)]*\)", shown.stdout) == []


def test_brings_the_pages_that_messages_name(bare: Environment) -> None:
    sources = [
        path.read_text(encoding="utf-8") for half in ("zkfence", "receivers") for path in (ROOT / half).rglob("*.py")
    ]
    named = {page for source in sources for page in re.findall(r"`zkfence docs ([a-z-]+)`", source)}
    assert "security" in named

    for page in named:
        shown = bare.run("zkfence", "docs", page)
        title, _, _ = (ROOT / "docs" / f"{page}.md").read_text(encoding="utf-8").partition("\n")
        assert (shown.returncode, shown.stdout.partition("\n")[0]) == (0, title)
    assert bare.run("zkfence", "docs", "changelog").stdout.startswith("# Changelog\n")


def test_has_the_two_packages_and_nothing_else(wheel: Path) -> None:
    names = {path.name for path in zipfile.Path(wheel).iterdir()}

    assert {name for name in names if not name.endswith(".dist-info")} == {"zkfence", "zkfence_receivers"}


def test_brings_kazoo_and_no_other_package(bare: Environment) -> None:
    names = "from importlib.metadata import distributions; print(*sorted(each.name for each in distributions()))"

    assert bare.run("python", "-c", names).stdout == "kazoo zkfence\n"


@pytest.mark.parametrize("module", ["zkfence", "zkfence_receivers", "zkfence.testing", "zkfence_receivers.testing"])
def test_is_imported_with_kazoo_alone(bare: Environment, module: str) -> None:
    imported = bare.run("python", "-W", "error", "-c", f"import {module}; print({module}.__file__)")

    assert imported.returncode == 0, imported.stderr
    assert Path(imported.stdout.strip()).is_relative_to(bare.folder)


@pytest.mark.parametrize("installation", ["bare", "from_git"])
def test_the_first_example_of_the_readme_runs_as_pasted(installation: str, request: pytest.FixtureRequest) -> None:
    environment = request.getfixturevalue(installation)
    example = next(block.code for block in blocks(ROOT / "README.md") if block.language == "python")

    ran = environment.run("python", "-W", "error::DeprecationWarning", "-c", example)

    assert (ran.returncode, ran.stderr) == (0, "")
    assert "one more line" in ran.stdout


def test_the_redis_receiver_names_its_extra(bare: Environment) -> None:
    imported = bare.run("python", "-c", "from zkfence_receivers import RedisReceiver")

    assert imported.returncode == 1
    assert "ImportError" in imported.stderr
    assert "zkfence[redis]" in imported.stderr


def test_the_command_names_its_extra(bare: Environment) -> None:
    ran = bare.run("zkfence", "demo")

    assert ran.returncode == 2
    assert "zkfence[cli]" in ran.stderr
    assert "Traceback" not in ran.stderr


def test_tells_of_its_extras_the_command_and_the_pytest_plugin(bare: Environment) -> None:
    told = bare.run(
        "python",
        "-c",
        "from importlib.metadata import distribution\n"
        "zkfence = distribution('zkfence')\n"
        "print(*sorted(zkfence.metadata.get_all('Provides-Extra')))\n"
        "print(*sorted(f'{entry.group}:{entry.name}' for entry in zkfence.entry_points))",
    )

    assert told.stdout.splitlines() == [
        "all cli gateway http metrics mysql objects postgres redis s3 sasl testing",
        "console_scripts:zkfence pytest11:zkfence",
    ]
