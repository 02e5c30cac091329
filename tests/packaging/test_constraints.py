"""Check that constraints.txt is reproducible and covers all requirements in pyproject.toml."""

import json
import re
import subprocess
import sys
import tomllib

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


def test_each_package_is_pinned_with_hashes() -> None:
    assert LINES
    assert [line for line in LINES if not _HASHED.fullmatch(line)] == []


def test_constraints_have_no_urls_or_options() -> None:
    assert "://" not in LOCK
    assert not [line for line in LINES if line.startswith(("-", "/"))]


def test_node_packages_are_pinned_with_hashes_and_name_no_registry() -> None:
    project, lock = (
        json.loads((ROOT / f"scripts/node/{name}.json").read_bytes()) for name in ("package", "package-lock")
    )
    packages = lock["packages"]

    assert packages.pop("")["dependencies"] == project["dependencies"]
    assert packages
    assert [name for name, package in packages.items() if "resolved" in package or "integrity" not in package] == []


def test_constraints_satisfy_project_requirements() -> None:
    pinned = [Requirement(line.partition("--hash")[0]) for line in LINES]

    for wanted in map(Requirement, _requirements()):
        # A package can have different pins for different platforms.
        versions = [one.specifier for one in pinned if canonicalize_name(one.name) == canonicalize_name(wanted.name)]
        assert versions, wanted
        assert all(wanted.specifier.contains(str(version).removeprefix("==")) for version in versions), wanted


def _installed_for(*groups: str) -> set[str]:
    pins = subprocess.check_output([sys.executable, ROOT / "scripts" / "pins.py", *groups], text=True)
    return set(re.findall(r"^([a-z0-9-]+)==", pins, re.MULTILINE))


def test_all_groups_together_install_every_pin() -> None:
    assert _installed_for(*PYPROJECT["dependency-groups"]) == {line.partition("==")[0] for line in LINES}


def test_group_installs_its_indirect_dependencies_and_no_other_group() -> None:
    installed = _installed_for("test")

    assert {"kazoo", "redis", "django", "asgiref"} <= installed
    assert not {"hatchling", "dask", "pandas", "mysqlclient", "sphinx", "pyuwsgi"} & installed


def test_kazoo_2_10_is_excluded() -> None:
    """Before 2.11, kazoo's stop() leaves the session open, so locks stay held until it times out."""
    (kazoo,) = map(Requirement, PYPROJECT["project"]["dependencies"])
    assert not kazoo.specifier.contains("2.10.0")
