"""Lingering close (RFC 9112, section 9.6), for responses that are sent before the request's body was read.

Closing a socket with unread data resets the connection. A proxy that is still uploading then misses the response, and
counts the gateway as failed. So the response is sent immediately, but is completed, which lets the server close the
socket, only after the client has finished its upload or disconnected.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ._wire import MAX_BYTES

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

# A request with a wrong key is also rejected before its body is read, so any client can cause a lingering close. Bytes,
# time and connections are therefore all limited. A proxy needs only a few milliseconds, because it disconnects when it
# sees the response.
_TIMEOUT: Final = 5.0  # seconds
_MAX_CONNECTIONS: Final = 128


class LingeringClose:
    """ASGI middleware that discards the unread rest of a request's body before it completes the response."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._lingering = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = dict(scope.get("headers", ()))
        unread = b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0"

        async def read() -> Message:
            nonlocal unread
            message = await receive()
            unread = message.get("more_body", False)
            return message

        async def respond(message: Message) -> None:
            # If the connection stays open, the HTTP server discards the rest of the body itself, without any limit, so
            # close it. The exception is 413 (body too large): that client has passed the key check, and may not read
            # the response until it has sent everything.
            if unread and message["type"] == "http.response.start" and message["status"] != 413:
                message = {**message, "headers": [*message["headers"], (b"connection", b"close")]}
            elif unread and message["type"] == "http.response.body" and self._lingering < _MAX_CONNECTIONS:
                await send({**message, "more_body": True})
                await self._discard(receive)
                message = {"type": "http.response.body"}
            await send(message)

        await self._app(scope, read, respond)

    async def _discard(self, receive: Receive) -> None:
        self._lingering += 1
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_TIMEOUT):
                    size = 0
                    while size <= MAX_BYTES and (message := await receive()).get("more_body"):
                        size += len(message.get("body", b""))
        finally:
            self._lingering -= 1
