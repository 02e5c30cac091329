"""What the health checks of all stores share: the report of their findings, and the requests of a test claim.

`Receiver.check` raises on the report's problems, and the commands print the report. A receiver fills it in three steps:

1. ``_inspect_store`` reads the store's settings and schema.
2. ``_check_health`` makes a real claim, so it fails whenever a worker's would. A gateway's /health runs only this.
3. ``_describe_store`` adds facts and advice, but never fails the check. Only the commands run it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Literal

from .words import Action, Mark, Mode, ReceiverError, Stamp, Token, UnsafeStore

RESOURCE: Final = "zkfence-health"
LOCK: Final = "zkfence/health"

# A test claim's resource keeps its mark, so the claim does not test the permissions that a resource without one needs.
# S3 reports that an object does not exist only to a user with s3:ListBucket, and Redis reads the floors only then.
UNCLAIMED_READ: Final = (f"{RESOURCE}-unclaimed", Action.READ, Stamp(Token(1), LOCK, mode=Mode.READ))

Durability = Literal["verified", "unverified", "asserted"]


@dataclass(slots=True)
class StoreReport:
    """The findings of a health check. ``where`` describes the store for display, without passwords.

    - ``problems``: reasons why workers cannot use the store safely.
    - ``unknown``: settings that could not be verified.
    - ``hints``: recommendations.
    - ``warnings``: risks of data loss that depend on the clients.
    """

    where: str = ""
    facts: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    hints: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    durability: Durability = "unverified"
    _error: ReceiverError | None = None  # its class tells the caller whether a retry can help

    @contextmanager
    def inspecting(self) -> Iterator[None]:
        """Record an `UnsafeStore` as a problem. Other errors, as for an unreachable server, end the check."""
        try:
            yield
        except UnsafeStore as error:
            self.problems.append(str(error))
            self._error = error

    @contextmanager
    def claiming(self) -> Iterator[None]:
        """Record the failure of a test claim as a problem."""
        try:
            yield
        except ReceiverError as error:
            self.problems.append(f"a test claim failed with {type(error).__name__}: {error}")
            self._error = error

    def conclude(self) -> Durability:
        if self.problems:
            raise self._error or UnsafeStore("", "; ".join(self.problems))
        return "unverified" if self.unknown and self.durability == "verified" else self.durability


def trial_requests(resource: str, mark: Mark | None, *, write: bool) -> list[tuple[str, Action, Stamp]]:
    """Return the fields of the requests that claim a reserved resource, and optionally write and delete its data."""
    # Use a higher token each time, because stores do not rewrite an unchanged mark.
    stamp = Stamp(Token(1 if mark is None else mark.token + 1), LOCK)
    actions = (Action.CLAIM, Action.WRITE, Action.DELETE) if write else (Action.CLAIM,)
    return [(resource, action, stamp) for action in actions]
