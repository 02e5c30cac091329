"""The interface promise: every function and class takes what it took in an earlier release. griffe reads both sources.

It cannot follow a public name that leads nowhere any more, and says nothing then: `test_interface` imports them all.
"""

from __future__ import annotations

from pathlib import Path

import griffe
import pytest

from .tools.baselines import RELEASES, TOP, sources_of

PACKAGES = ("zkfence_receivers", "zkfence")
# Their default is now None, "as configured". tests/client/test_config.py checks the values for calls that pass hosts.
CONFIGURED = {"auth", "check_hostname", "connect_timeout", "namespace", "session_timeout", "tls"}


def is_configured(each: griffe.Breakage) -> bool:
    return (
        each.kind is griffe.BreakageKind.PARAMETER_CHANGED_DEFAULT
        and each.obj.path.startswith(("zkfence._connect", "zkfence._locks._lock_base.", "zkfence._admin."))
        and each.new_value.name in CONFIGURED
        and each.new_value.default == "None"
    )


def is_argument_check(each: griffe.Breakage) -> bool:
    """The locks' ``__new__`` only checked argument names. `test_interface` compares their real arguments."""
    return each.kind is griffe.BreakageKind.OBJECT_REMOVED and each.obj.name == "__new__"


def load(top: Path) -> dict[str, griffe.Module]:
    loader = griffe.GriffeLoader(search_paths=[top, top / "receivers"], allow_inspection=False)
    # Without the last word it takes a folder of that name where pytest was started, which is today's.
    return {package: loader.load(package, try_relative_path=False) for package in PACKAGES}


def told(each: griffe.Breakage) -> str:
    parameter = each.old_value or each.new_value
    which = f"({parameter.name})" if isinstance(parameter, griffe.Parameter) else ""
    return f"{each.obj.path}{which}: {each.kind.value}"


@pytest.mark.parametrize("release", RELEASES)
def test_every_signature_takes_what_it_took(release: str, tmp_path: Path) -> None:
    before, now = load(sources_of(release, tmp_path)), load(TOP)
    breaks = [each for package in PACKAGES for each in griffe.find_breaking_changes(before[package], now[package])]
    changed = sorted({told(each) for each in breaks if not is_configured(each) and not is_argument_check(each)})
    assert not changed, "\n".join(changed)
