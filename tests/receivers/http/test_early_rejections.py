"""Rejections that are sent before the body was read. A proxy counts a reset connection as a failed gateway."""

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from zkfence.cli._serve_connection_limit import ConnectionLimiter
from zkfence_receivers import HttpReceiver, MemoryReceiver, StoreFailed, gateway
from zkfence_receivers._http import _lingering
from zkfence_receivers.conformance import Grant

from .tools.http_server import serving

KEY, TOKEN = "Authorization: Bearer s3cret", "Fencing-Token: 7"
CLOSE = "Connection: close"  # as nginx sends by default
LARGE = 20 * 2**20  # more than the sockets can buffer


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lingering, "_TIMEOUT", 600.0)  # a slow machine must not reach it


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with serving(gateway(MemoryReceiver(), key="s3cret", max_bytes=1000)) as url:
        yield url


@contextmanager
def rejected(url: str, status: int, request: str, *headers: str, length: int = LARGE) -> Iterator[socket.socket]:
    """Send the start of an upload, check that it is rejected without the rest, and yield the connection."""
    with socket.create_connection(("127.0.0.1", urlsplit(url).port or 0), timeout=60) as client:
        lines = [f"{request} HTTP/1.1", "Host: x", f"Content-Length: {2000 + length}", *headers, "", "x" * 2000]
        client.sendall("\r\n".join(lines).encode())
        with http.client.HTTPResponse(client) as response:
            response.begin()
            assert json.loads(response.read())["status"] == status
        yield client


@pytest.mark.parametrize(
    ("status", "request_line", "headers"),
    [
        (400, "POST /data?resource=a+b", (KEY, TOKEN)),
        (400, "POST /data?resource=r", (KEY, TOKEN, "If-Match: *")),
        (401, "POST /data?resource=r", (TOKEN,)),
        (401, "PUT /data?resource=r", (TOKEN,)),
        (404, "POST /reports/data?resource=r", ()),
        (405, "PATCH /data?resource=r", ()),
        (413, "POST /data?resource=r", (KEY, TOKEN)),
        (428, "POST /data?resource=r", (KEY,)),
    ],
)
def test_rejected_upload_is_not_reset(url: str, status: int, request_line: str, headers: tuple[str, ...]) -> None:
    with rejected(url, status, request_line, CLOSE, *headers) as client:
        client.sendall(bytes(LARGE))
        assert client.recv(1) == b""


def test_upload_above_the_connection_limit_is_not_reset() -> None:
    limiter = ConnectionLimiter(files=0)
    limiter._connections["a busy one"] = None
    with serving(limiter.wrap_application(gateway(MemoryReceiver(), key=False))) as url:
        for _ in range(2):
            with rejected(url, 503, "POST /data?resource=r", TOKEN) as client:
                client.sendall(bytes(LARGE))
                assert client.recv(1) == b""


def test_endless_upload_without_key_is_cut_off(url: str) -> None:
    def upload(client: socket.socket) -> None:
        for _ in range(10):
            client.sendall(bytes(LARGE))

    with rejected(url, 401, "POST /data?resource=r", length=10**12) as client, pytest.raises(ConnectionError):
        upload(client)


def test_stalled_upload_without_key_is_cut_off(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lingering, "_TIMEOUT", 0.05)
    with rejected(url, 401, "POST /data?resource=r") as client:
        assert client.recv(1) == b""


def test_clients_without_key_hold_a_limited_number_of_connections(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lingering, "_MAX_CONNECTIONS", 1)
    with rejected(url, 401, "POST /data?resource=r"), rejected(url, 401, "POST /data?resource=r") as second:
        assert second.recv(1) == b""


def test_client_is_told_the_limit_however_large_its_body(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lingering, "MAX_BYTES", 0)
    with HttpReceiver(url, key="s3cret") as receiver:
        handle = receiver.claim("r", Grant(7))
        with pytest.raises(StoreFailed, match="up to 1,000 bytes"):
            handle.write(bytes(LARGE))
        handle.write(b"small")
        assert handle.read() == b"small"
