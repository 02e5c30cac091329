"""The public test class, which combines all test groups."""

from __future__ import annotations

from collections.abc import Collection
from typing import ClassVar

from ._claims import ClaimChecks
from ._durability import DurabilityChecks
from ._holders import HolderChecks
from ._input import InputChecks
from ._races import RaceChecks
from ._readers import ReaderChecks
from ._requests import RequestChecks
from ._rule import RuleChecks
from ._staging import StagingChecks


class ReceiverConformance(
    ClaimChecks,
    HolderChecks,
    ReaderChecks,
    RequestChecks,
    InputChecks,
    RuleChecks,
    StagingChecks,
    RaceChecks,
    DurabilityChecks,
):
    """The conformance tests. Subclass this and define a ``harness`` fixture that returns a `Harness`."""

    required: ClassVar[Collection[str]] = ()
    """The hooks (see `HOOKS`) whose absence fails a test instead of skipping it."""
