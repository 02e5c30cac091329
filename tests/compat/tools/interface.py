"""Collect the public interface of the imported zkfence version, except for function signatures."""

from __future__ import annotations

import inspect
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import zkfence
import zkfence_receivers
from zkfence import ZkfenceError
from zkfence.testing import plugin

from .command_line import commands


def interface() -> dict[str, Any]:
    return {
        "names": _names(),
        "ancestors": _ancestors(),
        "locks": _lock_constructors(),
        "fixtures": sorted(name for name in vars(plugin) if name.startswith("zkfence_")),
        "environment": sorted(_variables()),
        "distribution": _distribution(),
        "commands": dict(commands()),
    }


def errors() -> dict[str, type[ZkfenceError]]:
    """Return the lock and receiver error classes, which workers may pickle and send to each other."""
    packages = ("zkfence", "zkfence_receivers")
    return {
        name: each
        for name, each in _classes().items()
        if issubclass(each, ZkfenceError) and name.rpartition(".")[0] in packages
    }


def _names() -> dict[str, list[str]]:
    """Return the exported names of each public module."""
    modules = [module for package in (zkfence, zkfence_receivers) for module in _public(package)]
    return {module.__name__: sorted(module.__all__) for module in modules if hasattr(module, "__all__")}


def _public(package: ModuleType) -> Iterator[ModuleType]:
    yield package
    for found in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
        if "._" not in found.name:
            module = import_module(found.name)
            yield from _public(module) if found.ispkg else [module]


def _classes() -> dict[str, type]:
    """Return the public classes, keyed by their first public name."""
    found: dict[type, str] = {}
    for module, names in _names().items():
        for name in names:
            each = getattr(import_module(module), name)
            if inspect.isclass(each):
                found.setdefault(each, f"{module}.{name}")
    return {name: each for each, name in found.items()}


def _ancestors() -> dict[str, list[str]]:
    """Return the public base classes of each public class, which ``except`` and ``isinstance`` depend on."""
    classes = _classes()
    return {
        name: sorted(other for other, parent in classes.items() if parent in each.__mro__[1:])
        for name, each in classes.items()
    }


def _lock_constructors() -> dict[str, list[str]]:
    """Return the constructor parameters of each lock class, which are inherited from private classes."""
    found = {}
    for name, each in _classes().items():
        if hasattr(each, "acquire"):
            _, *parameters = inspect.signature(each.__init__).parameters.values()
            found[name] = [f"{one.replace(annotation=one.empty)} ({one.kind.description})" for one in parameters]
    return found


def _variables() -> set[str]:
    """Return the environment variables that appear in the source code."""
    folders = [Path(package.__path__[0]) for package in (zkfence, zkfence_receivers)]
    sources = [source.read_text() for folder in folders for source in folder.rglob("*.py")]
    return {name for source in sources for name in re.findall(r"\bZKFENCE_[A-Z_]+[A-Z]\b", source)}


def _distribution() -> dict[str, Any]:
    """Return the names of the distribution's extras, scripts and entry point groups."""
    project = tomllib.loads((Path(zkfence.__path__[0]).parent / "pyproject.toml").read_text())["project"]
    return {name: sorted(project[name]) for name in ("optional-dependencies", "scripts", "entry-points")}
