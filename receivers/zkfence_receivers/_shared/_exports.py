"""Helpers for re-exporting a package's public names and importing them lazily."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from importlib import import_module
from types import FunctionType
from typing import ForwardRef


def publish(package: str, names: Iterable[str]) -> None:
    """Set ``__module__`` of the named classes and functions to ``package``, for tracebacks, `help` and pickles.

    Names that are not imported yet, or that belong to another top-level package, are skipped.
    """
    for name in names:
        value = vars(sys.modules[package]).get(name)
        if isinstance(value, type | FunctionType) and _root(value.__module__) == _root(package):
            if isinstance(value, type):
                _bind_annotations(value)
            value.__module__ = package


def _bind_annotations(public: type) -> None:
    """Bind string annotations to the defining module, so `typing.get_type_hints` works after ``__module__`` changes."""
    annotations = vars(public).get("__annotations__", {})
    for name, hint in annotations.items():
        if isinstance(hint, str):
            annotations[name] = ForwardRef(hint, module=public.__module__, is_class=True)


def import_lazily(package: str, modules: Mapping[str, str], name: str) -> object:
    """Import ``name`` on first access, from a package's ``__getattr__``. ``modules`` maps names to their modules."""
    if name not in modules:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    value = getattr(import_module(modules[name], package), name)
    setattr(sys.modules[package], name, value)
    publish(package, [name])
    return value


def _root(module: str) -> str:
    return module.partition(".")[0]
