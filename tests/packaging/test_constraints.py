"""Check that constraints.txt is reproducible and covers all requirements in pyproject.toml."""

from __future__ import annotations

import re
import tomllib

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from .conftest import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LOCK = (ROOT / "constraints.txt").read_text(encoding="utf-8")
LINES = re.sub(r"^ *#.*\n", "", LOCK, flags=re.MULTILINE).replace("\\\n", " ").splitlines()

_HASHED = re.compile(r"(?P<requirement>[a-z0-9-]+==[^ ]+(?: ; [^-]+?)?)(?: +--hash=sha256:[0-9a-f]{64})+ *")


def _requirements() -> list[str]:
    project, groups = PYPROJECT["project"], PYPROJECT["dependency-groups"]
    required = {*PYPROJECT["build-system"]["requires"], *project["dependencies"]}
    required.update(*project["optional-dependencies"].values(), *groups.values())
    return sorted(text for text in required if Requirement(text).name != project["name"])


@pytest.mark.parametrize("line", LINES, ids=lambda line: line.split("==")[0])
def test_each_package_is_pinned_with_hashes(line: str) -> None:
    assert _HASHED.fullmatch(line)


def test_constraints_have_no_urls_or_options() -> None:
    assert "://" not in LOCK
    assert not [line for line in LINES if line.startswith(("-", "/"))]


@pytest.mark.parametrize("text", _requirements())
def test_constraints_satisfy_project_requirement(text: str) -> None:
    wanted = Requirement(text)
    pinned = [Requirement(line.partition("--hash")[0]) for line in LINES]

    # A package can have different pins for different Python versions.
    versions = [one.specifier for one in pinned if canonicalize_name(one.name) == canonicalize_name(wanted.name)]
    assert versions
    assert all(wanted.specifier.contains(str(version).removeprefix("==")) for version in versions)


def test_kazoo_2_10_is_excluded() -> None:
    """Before 2.11, kazoo's stop() leaves the session open, so locks stay held until it times out."""
    (kazoo,) = map(Requirement, PYPROJECT["project"]["dependencies"])
    assert not kazoo.specifier.contains("2.10.0")
