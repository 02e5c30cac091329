"""Fixture for the Azurite emulator."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from zkfence_receivers.testing import ServerNotFound

if TYPE_CHECKING:
    from .tools.azurite import Azurite


@pytest.fixture(scope="package")
def azurite() -> Iterator[Azurite]:
    """Start Azurite, or skip the test if it is not installed (it requires Node.js)."""
    from .tools.azurite import Azurite

    server = Azurite()
    try:
        server.start()
    except ServerNotFound as error:
        pytest.skip(str(error))
    with contextlib.closing(server):
        yield server
