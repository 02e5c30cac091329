"""Store health check. It makes a real claim, so it fails whenever a worker's claim would."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Final

from ._receiver import Receiver, Request
from ._sql._lost_responses import BlockRequest
from .words import Action, Mode, StaleToken, Stamp, Token

RESOURCE: Final = "zkfence-health"
LOCK: Final = "zkfence/health"


def check_health(receiver: Receiver) -> None:
    """Raise the error that a claim would raise. Receivers can define ``_check_health`` to replace `trial_claim`."""
    getattr(receiver, "_check_health", lambda: trial_claim(receiver))()


def trial_claim(receiver: Receiver, resource: str = RESOURCE, *, write: bool = False) -> None:
    """Claim a reserved resource, and optionally write and delete its data. Listeners are not notified."""
    mark = receiver.mark(resource)
    # Use a higher token each time, because stores do not rewrite an unchanged mark.
    stamp = Stamp(Token(1 if mark is None else mark.token + 1), LOCK)
    with suppress(StaleToken):  # a concurrent health check has just succeeded
        for action in (Action.CLAIM, Action.WRITE, Action.DELETE) if write else (Action.CLAIM,):
            receiver.perform(Request(resource, action, stamp))
    _read_unclaimed(receiver)


def trial_block(receiver: Receiver, block: Callable[[Sequence[BlockRequest]], AbstractContextManager[object]]) -> None:
    """Claim a new resource in an SQL transaction, and roll it back. Listeners are not notified.

    The rollback leaves no test mark behind, so an unused store stays empty and a dump can be restored into it. (A
    committed mark under a fixed name could also be in the dump, and the duplicate key would abort the statement that
    loads all marks.) The name is random so that concurrent checks do not wait for the same row.
    """
    request = BlockRequest(f"{RESOURCE}-{os.urandom(8).hex()}", Action.CHANGE, Stamp(Token(1), LOCK), b"", False)
    with suppress(_RolledBack, StaleToken), block([request]):
        raise _RolledBack
    _read_unclaimed(receiver)


class _RolledBack(Exception):
    pass


def _read_unclaimed(receiver: Receiver) -> None:
    """Read a resource that has no mark, to test the permissions that a worker's first claim of a resource needs.

    The claim in `trial_claim` does not test those permissions, because its resource keeps the mark from the first
    health check. A resource without a mark can need more permissions: S3 reports that an object does not exist only to
    a user with s3:ListBucket, and a claim in Redis reads the key that holds the floors only if there is no mark.
    """
    receiver.perform(Request(f"{RESOURCE}-unclaimed", Action.READ, Stamp(Token(1), LOCK, mode=Mode.READ)))
