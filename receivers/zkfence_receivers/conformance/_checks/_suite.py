"""The public test class, which combines all test groups."""

from collections.abc import Collection
from typing import ClassVar

from ._admission import AdmissionChecks
from ._claims import ClaimChecks
from ._durability import DurabilityChecks
from ._holders import HolderChecks
from ._invalid_input import InputChecks
from ._listing import ListingChecks
from ._races import RaceChecks
from ._readers import ReaderChecks
from ._request_order import RequestChecks
from ._staging import StagingChecks


class ReceiverConformance(
    ClaimChecks,
    HolderChecks,
    ReaderChecks,
    RequestChecks,
    InputChecks,
    AdmissionChecks,
    StagingChecks,
    ListingChecks,
    RaceChecks,
    DurabilityChecks,
):
    """The conformance tests. Subclass this and define a ``harness`` fixture that returns a `Harness`."""

    required: ClassVar[Collection[str]] = ()
    """The hooks (see `HOOKS`) whose absence fails a test instead of skipping it."""
