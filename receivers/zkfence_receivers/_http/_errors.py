"""Translation of urllib3's exceptions and unexpected responses into receiver errors."""

from urllib3 import BaseHTTPResponse
from urllib3.exceptions import ClosedPoolError, ConnectTimeoutError, HTTPError, NewConnectionError, ProtocolError

from .._request import Request
from ..words import CLAIMS, Action, OutcomeUnknown, ReceiverError, StoreFailed


class NoResponse(Exception):
    """No response arrived from the gateway, so the request may or may not have been applied.

    ``retryable`` is true if the client's connection broke, or if a proxy responded with 502 or 504 because it got no
    response from the gateway. It is false in all other cases, such as the client's own read timeout. A true value does
    not mean that a retry is safe: `HttpReceiver.perform` decides that from the request.
    """

    def __init__(self, reason: str, *, retryable: bool = False) -> None:
        super().__init__(reason)
        self.retryable = retryable


def translate(resource: str, error: HTTPError) -> StoreFailed | NoResponse:
    """Return `StoreFailed` if the request was certainly not sent, and `NoResponse` otherwise."""
    if isinstance(error, ClosedPoolError):
        return StoreFailed(resource, f"{resource!r}: the receiver is closed")
    if isinstance(error, NewConnectionError | ConnectTimeoutError):
        return StoreFailed(resource, f"{resource!r}: cannot connect to the gateway, so nothing was sent ({error})")
    return NoResponse(f"{type(error).__name__}: {error}", retryable=isinstance(error, ProtocolError))


def not_gateway(resource: str, response: BaseHTTPResponse) -> StoreFailed | NoResponse:
    """Return the error for a response that came from a proxy or another service instead of the gateway."""
    what = f"{response.status} {response.reason}, which is not a gateway's response"
    if 400 <= response.status < 500 and response.status != 408:
        check = "the proxy's size limit (client_max_body_size)" if response.status == 413 else "the URL and any proxy"
        return StoreFailed(resource, f"{resource!r}: {what}. Check {check}. Nothing was changed")
    return NoResponse(what, retryable=response.status in (502, 504))


def request_failed(request: Request, lost: NoResponse) -> ReceiverError:
    if request.action is Action.READ:
        return read_failed(request.resource, lost)
    return OutcomeUnknown(request.resource, request.stamp, str(lost), claiming=request.action in CLAIMS)


def read_failed(resource: str, lost: NoResponse) -> StoreFailed:
    broken = isinstance(lost.__cause__, ProtocolError)
    hint = ". If this persists, it may require TLS (https://) or a client certificate" if broken else ""
    return StoreFailed(resource, f"{resource!r}: the gateway did not respond; nothing was changed ({lost}){hint}")
