"""Fixture for the Azurite emulator."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .tools.azurite import Azurite


@pytest.fixture(scope="package")
def azurite() -> Iterator[Azurite]:
    """Start Azurite. Only `make long` installs it, so mark the test ``long``."""
    from .tools.azurite import Azurite

    with Azurite() as server:
        yield server
