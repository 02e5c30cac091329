"""Fault injection between boto3 and a real server: timeouts, fake responses, duplicates and concurrent writes."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from botocore.awsrequest import AWSPreparedRequest, AWSResponse
from botocore.exceptions import ReadTimeoutError
from botocore.httpsession import URLLib3Session

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

Handler = Callable[[AWSPreparedRequest], AWSResponse | None]


class Raw(io.BytesIO):
    def stream(self, **_: Any) -> Iterator[bytes]:
        yield self.read()


def error_response(status: int, code: str = "Broken", message: str = "made up by the test") -> AWSResponse:
    """Return a fake S3 error response."""
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
    return AWSResponse("http://test", status, {"content-type": "application/xml"}, Raw(body))


def time_out(request: AWSPreparedRequest) -> AWSResponse:
    """Simulate a read timeout."""
    raise ReadTimeoutError(endpoint_url=request.url)


class Wire:
    """Interceptor for a boto3 client's requests, selected by operation name and key substring."""

    def __init__(self, client: S3Client) -> None:
        self._session = URLLib3Session()
        self._events = client.meta.events
        self.seen: list[str] = []
        self._events.register("before-send.s3", self._record)

    def close(self) -> None:
        self._session.close()

    def send(self, request: AWSPreparedRequest) -> AWSResponse:
        """Send the request to the real server and return its response."""
        return self._session.send(request)

    @contextmanager
    def intercept(self, call: str, key_part: str, *handlers: Handler) -> Iterator[list[str]]:
        """Pass successive matching requests to ``handlers``, one each, and yield the list of intercepted URLs.

        A handler returns a response, raises a network error, or returns ``None`` to let the request through.
        """
        left, intercepted = list(handlers), list[str]()

        def dispatch(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
            if key_part not in request.url or not left:
                return None
            intercepted.append(request.url)
            return left.pop(0)(request)

        event = f"before-send.s3.{call}"
        self._events.register_first(event, dispatch)
        try:
            yield intercepted
        finally:
            self._events.unregister(event, dispatch)

    def _record(self, request: AWSPreparedRequest, **_: Any) -> None:
        self.seen.append(f"{request.method} {request.url}")
