"""Backward compatibility of public names, errors, commands and packaging metadata.

`write_interface` records the baselines. `test_signatures` compares the function signatures.
"""

from __future__ import annotations

import pickle
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from .tools.baselines import RELEASES, recorded_interface, since
from .tools.interface import errors, interface

HERE = Path(__file__).parent


@pytest.fixture(scope="module", params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def recorded(release: str) -> dict[str, Any]:
    return recorded_interface(release)


@pytest.fixture(scope="module")
def current_interface() -> dict[str, Any]:
    return interface()


def test_recorded_names_are_still_importable(recorded: dict[str, Any]) -> None:
    missing = [
        f"{module}.{name}"
        for module, names in recorded["names"].items()
        for name in names
        if not hasattr(import_module(module), name)
    ]
    assert not missing, "\n".join(missing)


def test_classes_keep_their_public_base_classes(recorded: dict[str, Any]) -> None:
    def find(name: str) -> type:
        module, _, own = name.rpartition(".")
        return getattr(import_module(module), own)

    broken = [
        f"{name} is no {ancestor}"
        for name, ancestors in recorded["ancestors"].items()
        for ancestor in ancestors
        if not issubclass(find(name), find(ancestor))
    ]
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize("release", since("0.2.0"))
def test_lock_constructors_accept_recorded_arguments(release: str, current_interface: dict[str, Any]) -> None:
    for name, before in recorded_interface(release)["locks"].items():
        now = current_interface["locks"][name]
        assert set(before) - set(now) == set(), name
        positional = [each for each in before if "positional" in each]
        assert now[: len(positional)] == positional, name


@pytest.mark.parametrize("stored", sorted(HERE.glob("*/errors.pickle")), ids=lambda path: path.parent.name)
def test_errors_pickled_by_old_version_can_be_loaded(stored: Path) -> None:
    loaded = pickle.loads(stored.read_bytes())
    now = errors()
    assert {name: type(error) for name, error in loaded.items()} == {name: now[name] for name in loaded}
    assert {(str(error), error.stamp.op, error.mark.holder) for error in loaded.values()} == {
        ("what to do", 1, "other")
    }


def test_errors_are_pickled_by_public_name() -> None:
    assert [name for name, each in errors().items() if "._" in each.__module__] == []


@pytest.mark.parametrize("kind", ["fixtures", "environment"])
def test_recorded_fixtures_and_variables_still_exist(
    kind: str, recorded: dict[str, Any], current_interface: dict[str, Any]
) -> None:
    assert set(recorded[kind]) - set(current_interface[kind]) == set()


def test_recorded_extras_scripts_and_plugins_still_exist(
    recorded: dict[str, Any], current_interface: dict[str, Any]
) -> None:
    for kind, names in recorded["distribution"].items():
        assert set(names) - set(current_interface["distribution"][kind]) == set(), kind


def test_commands_accept_recorded_arguments_and_options(
    recorded: dict[str, Any], current_interface: dict[str, Any]
) -> None:
    changed = []
    for name, before in recorded["commands"].items():
        now = current_interface["commands"].get(name)
        if now is None:
            changed.append(f"there is no {name}")
            continue
        given, taken = before["arguments"], now["arguments"]
        if len(taken) < len(given) or any(taken[len(given) :]) or any(map(int.__gt__, taken, given)):
            changed.append(f"{name} takes other arguments")
        changed += [f"{name} {flag}: {why}" for flag, why in _changed_options(before["options"], now["options"])]
    assert not changed, "\n".join(changed)


def _changed_options(before: dict[str, Any], now: dict[str, Any]) -> list[tuple[str, str]]:
    changed = [(flag, "is required") for flag in now.keys() - before.keys() if now[flag]["required"]]
    for flag, option in before.items():
        if flag not in now:
            changed.append((flag, "is gone"))
        elif now[flag]["required"] > option["required"]:
            changed.append((flag, "is required"))
        elif now[flag]["default"] != {"(for ever)": "(no limit)"}.get(option["default"], option["default"]):
            changed.append((flag, f"is {now[flag]['default']} where it is not given"))
        elif bool(option["value"]) != bool(now[flag]["value"]):
            changed.append((flag, f"takes {now[flag]['value'] or 'nothing'}"))
        elif not _choices(option["value"]) <= _choices(now[flag]["value"]):
            changed.append((flag, f"takes {now[flag]['value']} only"))
    return changed


def _choices(value: str) -> set[str]:
    return set(value.strip("<[]>").split("|")) if "|" in value else set()
