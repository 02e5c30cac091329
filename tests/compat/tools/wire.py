"""Record and replay HTTP exchanges with a gateway, and calls to the Redis functions."""

import http.client
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import urlsplit

import redis
import uvicorn

from zkfence_receivers import HttpReceiver, RedisReceiver, StaleToken, Stamp, Token

from .places import bytes_of, text_of

KEY = "the-secret-of-the-gateway"
LOCK = "4711c0ffee/reports/7"
# Prefixes of the recorded headers. Other headers depend on the HTTP libraries.
_RECORDED_HEADERS = ("authorization", "content-type", "fencing-")

_KEYED = {"authorization": f"Bearer {KEY}"}
MANUAL_REQUESTS: list[dict[str, Any]] = [
    {"method": method, "target": target, "headers": headers, "body": body}
    for method, target, headers, body in [
        ("GET", "/health", {}, ""),
        ("PUT", "/data?resource=trial", {"fencing-token": "8"}, "without the key"),
        ("PUT", "/data?resource=trial", _KEYED, "without a token"),
        ("PUT", "/data?resource=trial", _KEYED | {"fencing-token": "eight"}, "without a number"),
        ("PUT", "/data?resource=trial", _KEYED | {"fencing-token": "8", "fencing-mode": "read"}, "by a reader"),
        ("PUT", "/data?resource=trial", _KEYED | {"fencing-token": "8"}, "the report"),
        ("PUT", "/data?resource=trial", _KEYED | {"fencing-token": "7"}, "an old one"),
        ("GET", "/data?resource=trial", _KEYED | {"fencing-token": "8"}, ""),
    ]
]
"""Handwritten requests, as a user would send them with curl."""

_SENDER, _LATE = "4294967303 10 6 ns/reports guid-a", "4294967302 10 6 ns/reports guid-b"
CALLS = [
    ("claim", "write", _SENDER, ""),
    ("write", "write+", _SENDER, "1 aa", "the text"),
    ("write", "write+", _SENDER, "1 aa", "the text"),
    ("write", "write+", _SENDER, "1 bb", "another text"),
    ("read", "read+", _SENDER, ""),
    ("write", "write", _LATE, "7 cc", "late"),
    ("write", "write", "0 10 6 ns/reports guid-a", "", "from nobody"),
    ("delete", "write+", _SENDER, "2 dd"),
    ("delete", "write+", _SENDER, "2 dd"),
    ("adopt", "write", "4294967304 12 6 ns/elsewhere guid-c", ""),
    ("read", "read+", "4294967309 10 6 ns/reports guid-d", ""),
]
"""Raw Redis function calls, as other languages send them. Each is (action, mode, sender, op and digest, payload)."""


def call(client: redis.Redis) -> list[Any]:
    """Make all calls in `CALLS` and return the responses."""
    RedisReceiver(client, prefix="other").claim("any", Stamp(Token(1)))  # loads the functions into the server
    keys = ["compat:{report-7}:mark", "compat:{report-7}:data"]
    client.delete(*keys)
    return [_text(client.fcall(f"zkfence_1_{action}", 2, *keys, *arguments)) for action, *arguments in CALLS]


def _text(response: Any) -> Any:
    if isinstance(response, list):
        return [_text(each) for each in response]
    return None if response is None else text_of(response)


def exercise_client(store: HttpReceiver) -> list[Any]:
    """Call every client operation and return the repr of each result."""
    name = "Bücher/7 {a}:100%"
    report = store.claim(name, Stamp(Token(7), LOCK, "first", op=1))
    results: list[Any] = [report.read()]
    report.write(b"by the first holder")
    results += [report.read(), store.mark(name), store.mark("nobody's")]
    late = Stamp(Token(7), LOCK, "first", op=9)
    results += [store.apply_stamped(name, b"numbered", late), store.apply_stamped(name, b"numbered", late)]
    store.adopt(name, Stamp(Token(8), LOCK, "second", op=1))
    with suppress(StaleToken):
        store.apply_stamped(name, b"late", late)
        raise AssertionError("a stale write was accepted")
    results += [store.apply_stamped(name, None, Stamp(Token(8), LOCK, "second", op=2))]
    return [repr(each) for each in results]


@contextmanager
def serving(application: Any) -> Iterator[str]:
    """Serve an ASGI application in a thread and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(application, log_level="warning", lifespan="off"))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def recording(gateway: Any, exchanges: list[dict[str, Any]]) -> Any:
    """Wrap the gateway in an ASGI application that appends each request and response to ``exchanges``."""

    async def application(scope: Any, receive: Any, send: Any) -> None:
        body, response = await _body_of(receive), {"headers": {}, "body": ""}
        bodies = iter([{"type": "http.request", "body": body}])

        async def receive_body() -> Any:
            return next(bodies, None) or await receive()

        async def record(message: Any) -> None:
            if message["type"] == "http.response.start":
                response.update(status=message["status"], headers=_recorded_headers(message["headers"]))
            else:
                response["body"] += text_of(message.get("body", b""))
            await send(message)

        await gateway(scope, receive_body, record)
        exchanges.append({"request": _request(scope, body), "answer": response})

    return application


def replaying(exchanges: list[dict[str, Any]], unexpected: list[Any]) -> Any:
    """Return an ASGI application that replays recorded responses and collects mismatched requests in ``unexpected``."""
    expected = iter(exchanges)

    async def application(scope: Any, receive: Any, send: Any) -> None:
        request = _request(scope, await _body_of(receive))
        exchange = next(expected)
        if request != exchange["request"]:
            unexpected.append((request, exchange["request"]))
        response = exchange["answer"]
        body = bytes_of(response["body"])
        length = [] if response["status"] == 204 else [(b"content-length", b"%d" % len(body))]
        headers = [(name.encode(), value.encode()) for name, value in response["headers"].items()]
        await send({"type": "http.response.start", "status": response["status"], "headers": headers + length})
        await send({"type": "http.response.body", "body": body})

    return application


def send_request(url: str, request: dict[str, Any]) -> dict[str, Any]:
    """Send a recorded request and return the response."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)
    try:
        connection.request(request["method"], request["target"], bytes_of(request["body"]), request["headers"])
        response = connection.getresponse()
        headers = _recorded_headers([(name.lower().encode(), value.encode()) for name, value in response.getheaders()])
        return {"status": response.status, "headers": headers, "body": text_of(response.read())}
    finally:
        connection.close()


async def _body_of(receive: Any) -> bytes:
    body, more = b"", True
    while more:
        message = await receive()
        body, more = body + message.get("body", b""), message.get("more_body", False)
    return body


def _request(scope: Any, body: bytes) -> dict[str, Any]:
    target = f"{scope['raw_path'].decode()}?{scope['query_string'].decode()}"
    return {
        "method": scope["method"],
        "target": target,
        "headers": _recorded_headers(scope["headers"]),
        "body": text_of(body),
    }


def _recorded_headers(headers: Any) -> dict[str, str]:
    return {name.decode(): value.decode() for name, value in headers if name.decode().startswith(_RECORDED_HEADERS)}
