"""urllib3's errors in our words, and what it means when no gateway answers."""

from __future__ import annotations

from urllib3 import BaseHTTPResponse
from urllib3.exceptions import ClosedPoolError, ConnectTimeoutError, HTTPError, NewConnectionError, ProtocolError

from .._receiver import Request
from ..words import CLAIMS, Action, OutcomeUnknown, ReceiverError, StoreFailed


class Lost(Exception):
    """No answer, or none of the gateway's, so the request may have been carried out. ``again``: the connection broke,
    and another one may do better."""

    def __init__(self, reason: str, *, again: bool = False) -> None:
        super().__init__(reason)
        self.again = again


def translate(resource: str, error: HTTPError) -> StoreFailed | Lost:
    """The error to raise where it is certain that nothing was sent; `Lost` where it is not."""
    if isinstance(error, ClosedPoolError):
        return StoreFailed(resource, f"{resource!r}: the receiver is closed")
    if isinstance(error, NewConnectionError | ConnectTimeoutError):
        return StoreFailed(resource, f"{resource!r}: cannot connect to the gateway, so nothing was sent ({error})")
    return Lost(f"{type(error).__name__}: {error}", again=isinstance(error, ProtocolError))


def no_gateway(resource: str, answer: BaseHTTPResponse) -> StoreFailed | Lost:
    """For an answer that no gateway gives: of a proxy before it, or of another service."""
    what = f"{answer.status} {answer.reason}, which is not a gateway's response"
    if 400 <= answer.status < 500 and answer.status != 408:
        return StoreFailed(resource, f"{resource!r}: {what}. Check the URL and any proxy. Nothing was changed")
    return Lost(what)


def unanswered(request: Request, lost: Lost) -> ReceiverError:
    """What to raise for ``request`` in the end."""
    if request.action is Action.READ:
        return read_failed(request.resource, lost)
    return OutcomeUnknown(request.resource, request.stamp, str(lost), claiming=request.action in CLAIMS)


def read_failed(resource: str, lost: Lost) -> StoreFailed:
    """A read that was not answered is no unknown outcome: it has changed nothing."""
    hint = ". If this persists, it may require TLS (https://) or a client certificate" if lost.again else ""
    return StoreFailed(resource, f"{resource!r}: the gateway did not respond; nothing was changed ({lost}){hint}")
