"""How a package gives out its public names: under the path that users import them by, and the heavy ones when asked."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from importlib import import_module
from types import FunctionType
from typing import ForwardRef


def publish(package: str, names: Iterable[str]) -> None:
    """Let the package's classes and functions say that they are of ``package``, where tracebacks, `help` and pickles
    would have a private module. Names that are not imported yet, and those of the other package, stay as they are."""
    for name in names:
        value = vars(sys.modules[package]).get(name)
        if isinstance(value, type | FunctionType) and _root(value.__module__) == _root(package):
            if isinstance(value, type):
                _keep_hints(value)
            value.__module__ = package


def _keep_hints(public: type) -> None:
    """Let `typing.get_type_hints` find the names in a class's annotations: it looks where the class says that it is."""
    annotations = vars(public).get("__annotations__", {})
    for name, hint in annotations.items():
        if isinstance(hint, str):
            annotations[name] = ForwardRef(hint, module=public.__module__, is_class=True)


def import_later(package: str, modules: Mapping[str, str], name: str) -> object:
    """For the package's ``__getattr__``. ``modules``: where the names are that are imported when they are asked for."""
    if name not in modules:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    value = getattr(import_module(modules[name], package), name)
    setattr(sys.modules[package], name, value)
    publish(package, [name])
    return value


def _root(module: str) -> str:
    return module.partition(".")[0]
