"""Check that the API reference documents every public name under its import path."""

import inspect
import re
from importlib import import_module
from pathlib import Path

import pytest

REFERENCE = Path(__file__).parents[2] / "docs" / "api"


@pytest.mark.parametrize("page", sorted(REFERENCE.rglob("*.rst")), ids=lambda page: f"{page.parent.name}.{page.stem}")
def test_reference_includes_every_public_name(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    module = import_module(re.findall(r"automodule:: (\S+)", text)[0])

    assert [name for name in module.__all__ if not re.search(rf"\b{name}\b", text)] == []


@pytest.mark.parametrize("module", ["zkfence", "zkfence.aio"])
@pytest.mark.parametrize("name", ["FencedLock", "FencedWriteLock", "FencedReadLock", "FencedSemaphore"])
def test_lock_classes_expose_constructor_signature(module: str, name: str) -> None:
    lock = getattr(import_module(module), name)
    assert lock.__new__ is object.__new__, "Sphinx and editors would show its signature instead"
    assert list(inspect.signature(lock).parameters)[:2] == ["client", "name"]
