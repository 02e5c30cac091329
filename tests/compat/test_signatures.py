"""Use griffe to check that public signatures are compatible with those of earlier releases.

griffe silently skips exported names that no longer resolve, so `test_interface` imports them all.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import griffe
import pytest

from .tools.baselines import RELEASES, TOP

PACKAGES = ("zkfence_receivers", "zkfence")
# These parameters now default to None, which selects the configured value. tests/client/test_config.py checks the
# effective defaults.
CONFIGURED = {"auth", "check_hostname", "connect_timeout", "namespace", "session_timeout", "tls"}


def is_configured(each: griffe.Breakage) -> bool:
    return (
        each.kind is griffe.BreakageKind.PARAMETER_CHANGED_DEFAULT
        and each.obj.path.startswith(("zkfence._connect", "zkfence._locks._lock_base.", "zkfence._admin."))
        and each.new_value.name in CONFIGURED
        and each.new_value.default == "None"
    )


def is_argument_check(each: griffe.Breakage) -> bool:
    """Return whether this is the removal of a lock's ``__new__``, which only validated argument names.

    `test_interface` compares the actual constructor arguments.
    """
    return each.kind is griffe.BreakageKind.OBJECT_REMOVED and each.obj.name == "__new__"


def is_base_class(each: griffe.Breakage) -> bool:
    """griffe also reports a private base class that has moved. `test_interface` compares the public ancestors."""
    return each.kind is griffe.BreakageKind.CLASS_REMOVED_BASE


def is_exit_parameter(each: griffe.Breakage) -> bool:
    """Python calls ``__exit__`` with three positional arguments, so ``*exception`` may be replaced by three names."""
    return each.kind is griffe.BreakageKind.PARAMETER_REMOVED and each.obj.name == "__exit__"


def load(top: Path) -> dict[str, griffe.Module]:
    loader = griffe.GriffeLoader(search_paths=[top, top / "receivers"], allow_inspection=False)
    # Without try_relative_path=False, griffe would load the current sources from the working directory.
    return {package: loader.load(package, try_relative_path=False) for package in PACKAGES}


def describe(each: griffe.Breakage) -> str:
    parameter = each.old_value or each.new_value
    which = f"({parameter.name})" if isinstance(parameter, griffe.Parameter) else ""
    return f"{each.obj.path}{which}: {each.kind.value}"


@pytest.fixture(scope="module")
def now() -> dict[str, griffe.Module]:
    return load(TOP)


@pytest.mark.parametrize("release", RELEASES)
def test_signatures_are_backward_compatible(
    release: str, old_sources: Callable[[str], Path], now: dict[str, griffe.Module]
) -> None:
    before = load(old_sources(release))
    breaks = [each for package in PACKAGES for each in griffe.find_breaking_changes(before[package], now[package])]
    exempt = is_configured, is_argument_check, is_base_class, is_exit_parameter
    changed = sorted({describe(each) for each in breaks if not any(applies(each) for applies in exempt)})
    assert not changed, "\n".join(changed)
