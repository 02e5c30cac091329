"""The base class and fixtures of the test groups."""

from collections.abc import Collection, Iterator
from typing import ClassVar

import pytest

from .._harness import Harness
from ._bench import Bench


class Checks:
    """Base class for a group of tests. Each test gets a ``bench`` built from the subclass's ``harness``."""

    required: ClassVar[Collection[str]] = ()

    @pytest.fixture
    def harness(self) -> Harness:
        """Return the harness for the store under test. Subclasses must override this fixture."""
        raise NotImplementedError(f"{type(self).__name__} needs a fixture 'harness' that returns a Harness")

    @pytest.fixture
    def bench(self, harness: Harness) -> Iterator[Bench]:
        bench = Bench(harness, self.required)
        yield bench
        bench.close()
