"""What an object store, or its client, answers instead of success; and the same in a receiver's words."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ..words import ReceiverError, StoreBusy, StoreFailed, UnsafeStore

_NEEDS: Final = (
    "the client's user may not do this. It needs s3:GetObject, s3:PutObject and s3:DeleteObject on the prefix's "
    "objects and s3:ListBucket on the bucket, better s3:GetLifecycleConfiguration too"
)
_TOO_OFTEN: Final = "the store was asked more often than it allows, for the whole time that the request had"
_HINTS: Final = {
    "AccessDenied": _NEEDS,
    "AllAccessDisabled": _NEEDS,
    "403": _NEEDS,  # a HEAD's answer has no body that could say more
    "AuthorizationHeaderMalformed": "the client's region is not the bucket's; give the client the right one",
    "EntityTooLarge": "the data is too large for one PUT (5 GB on most stores); use handle.open()",
    "ExpiredToken": "the client's credentials have expired",
    "ForkedProcess": "obstore works in no process that was forked after the first request: fork before it, or let "
    "multiprocessing spawn",
    "InvalidAccessKeyId": "the store does not know the client's access key",
    "InvalidObjectState": "the object is in an archive and must be restored first",
    "NoCredentialsError": "the client has no credentials, so nothing was sent",
    "NoRegionError": "the client has no region, so nothing was sent",
    "NoSuchBucket": "the bucket does not exist; create it, the receiver does not",
    "ParamValidationError": "the client refused to send it",
    "PartialCredentialsError": "the client has only a part of its credentials, so nothing was sent",
    "PermissionDeniedError": "the store's credentials may not read, write, delete and list these objects",
    "PermanentRedirect": "the bucket is in another region; give the client that one",
    "QuotaExceeded": "the store is full, or the user's part of it",
    "RequestTimeTooSkewed": "this machine's clock is wrong",
    "SignatureDoesNotMatch": "the client's secret key is wrong",
    "SlowDown": _TOO_OFTEN,
    "TooManyRequests": _TOO_OFTEN,
    "UnauthenticatedError": "the store's credentials are wrong or have expired",
}
_CONFLICT: Final = frozenset({409, 412})
_BUSY: Final = frozenset({429, 503})
_TRY_AGAIN: Final = frozenset({408, 429})


_WITHOUT_CHECKSUMS: Final = (
    'Config(request_checksum_calculation="when_required", response_checksum_validation="when_required"), or set '
    "AWS_REQUEST_CHECKSUM_CALCULATION and AWS_RESPONSE_CHECKSUM_VALIDATION to when_required in the environment"
)


def translate(resource: str, failed: Failed) -> ReceiverError:
    """The error to raise where it is certain that nothing was changed."""
    where = f"{resource!r}: " if resource else ""
    if failed.code in ("NotImplemented", "InvalidArgument") and "checksum" in str(failed).lower():
        return StoreFailed(
            resource,
            f"{where}the store does not know the checksums that boto3 adds ({failed}). Nothing was changed. Give the "
            f"client {_WITHOUT_CHECKSUMS}",
        )
    if failed.code == "NotImplemented":
        return UnsafeStore(
            resource,
            f"{where}the store does not know conditional writes, or the checksums that boto3 adds ({failed}). Try it "
            f"without these: give the client {_WITHOUT_CHECKSUMS}. If it says the same, use another store",
        )
    hint = _HINTS.get(failed.code, "the store refused" if failed.kind is Kind.REJECTED else "the store did not do it")
    return StoreFailed(resource, f"{where}{hint}; nothing was changed ({failed})")


@contextmanager
def translated(resource: str) -> Iterator[None]:
    """Convert failures that changed nothing to public errors."""
    try:
        yield
    except Failed as failed:
        raise translate(resource, failed) from failed.error


class Failed(Exception):
    """One call that failed; never leaves the receiver.

    ``unclear``: whether some copy of it may have been carried out all the same; ``repeated``: whether it was sent more
    than once, by the client or by us. ``busy``: the store is asked too often. ``answered``: it has said something.
    """

    def __init__(
        self,
        error: Exception,
        kind: Kind,
        code: str,
        *,
        text: str = "",
        status: int = 0,
        repeated: bool = False,
        answered: bool = False,
    ) -> None:
        super().__init__(text or str(error))
        self.error = error
        self.kind = kind
        self.code = code
        self.unclear = kind is Kind.TROUBLE or repeated
        self.busy = status in _BUSY
        self.answered = answered


class InDoubt(Exception):
    """A change was sent, and whether it was or will be applied cannot be found out; never leaves the receiver."""


def busy(resource: str) -> StoreBusy:
    return StoreBusy(
        resource,
        f"{resource!r}: others kept changing it for the whole time that was allowed; nothing was changed. Try again, "
        "or give the receiver a longer timeout",
    )


class Kind(enum.Enum):
    """What a failure says."""

    MISSING = "missing"  # no such object
    CONDITION = "condition"  # the condition was not met, or somebody else was at it
    REJECTED = "rejected"  # the store will not do it, whoever asks again
    TROUBLE = "trouble"  # anything else: no answer, or 'something went wrong here'


def kind_of(status: int) -> Kind:
    """What an HTTP status says that is no success, but for 404."""
    if status in _CONFLICT:
        return Kind.CONDITION
    return Kind.REJECTED if 300 <= status < 500 and status not in _TRY_AGAIN else Kind.TROUBLE
