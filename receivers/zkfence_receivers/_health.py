"""The health check of a store: a real claim, so that it fails for every reason for which a worker's claim would."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from ._receiver import Receiver, Request, read_beside_holder
from .words import Action, StaleToken, Stamp, Token

RESOURCE: Final = "zkfence-health"
LOCK: Final = "zkfence/health"


def check_health(receiver: Receiver) -> None:
    """Raise what a claim would raise. A receiver for which `trial_claim` is not enough defines ``_check_health``."""
    getattr(receiver, "_check_health", lambda: trial_claim(receiver))()


def trial_claim(receiver: Receiver, resource: str = RESOURCE, *, write: bool = False) -> None:
    """Claim a reserved resource, and optionally write and delete its data. Listeners are not notified."""
    mark = receiver.mark(resource)
    stamp = Stamp(Token(1 if mark is None else mark.token + 1), LOCK)  # stores do not rewrite an unchanged mark
    with suppress(StaleToken):  # a concurrent health check has just succeeded
        for action in (Action.CLAIM, Action.WRITE, Action.DELETE) if write else (Action.CLAIM,):
            receiver.perform(Request(resource, action, stamp))
    # Looking up a resource that has no mark takes other permissions, such as s3:ListBucket.
    receiver.perform(read_beside_holder(f"{RESOURCE}-unclaimed", None))
