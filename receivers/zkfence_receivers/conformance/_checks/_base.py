"""Checks: what every group of tests has."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import ClassVar

import pytest

from .._harness import Harness
from ._bench import Bench


class Checks:
    """A group of tests; each uses a ``bench``, made for it from the ``harness`` of the subclass."""

    required: ClassVar[Collection[str]] = ()

    @pytest.fixture
    def harness(self) -> Harness:
        """The store under test."""
        raise NotImplementedError(f"{type(self).__name__} needs a fixture 'harness' that returns a Harness")

    @pytest.fixture
    def bench(self, harness: Harness) -> Iterator[Bench]:
        bench = Bench(harness, self.required)
        yield bench
        bench.close()
