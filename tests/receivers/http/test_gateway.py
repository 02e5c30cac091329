"""The gateway's HTTP API, tested with a plain HTTP client."""

import http.client
import json
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.tools.waiting import eventually
from zkfence_receivers import (
    MarkCorrupt,
    MemoryReceiver,
    OutcomeUnknown,
    ReceiverError,
    Reply,
    Request,
    Stamp,
    StoreBusy,
    StoreFailed,
    Token,
    UnsafeStore,
    gateway,
)

from .tools.http_server import routes_of, serving

STAMP = {"Fencing-Token": "7", "Fencing-Lock": "n%2Fl", "Fencing-Holder": "guid-7"}
Send = Callable[..., "Response"]


@dataclass(frozen=True)
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def problem(self) -> dict[str, Any]:
        assert self.headers["Content-Type"] == "application/problem+json"
        fields: dict[str, Any] = json.loads(self.body)
        assert fields["status"] == self.status
        return fields


def sender(url: str) -> Send:
    def send(method: str, target: str, body: bytes | None = None, **headers: str) -> Response:
        """Send a request. ``headers`` override the default stamp headers, and an empty value removes one."""
        connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=30)
        given = {name: value for name, value in {**STAMP, **_named(headers)}.items() if value}
        try:
            connection.request(method, target, body, given)
            response = connection.getresponse()
            return Response(response.status, response.headers, response.read())
        finally:
            connection.close()

    return send


def _named(headers: dict[str, str]) -> dict[str, str]:
    return {name.replace("_", "-"): value for name, value in headers.items()}


@pytest.fixture
def store() -> MemoryReceiver:
    return MemoryReceiver()


@pytest.fixture
def send(store: MemoryReceiver) -> Iterator[Send]:
    with serving(gateway(store, max_bytes=1000, key=False)) as url:
        yield sender(url)


def test_stale_token_response_includes_mark(send: Send) -> None:
    assert send("POST", "/claim?resource=report-7").status == 204
    assert send("PUT", "/data?resource=report-7", b"new").status == 204
    assert send("GET", "/data?resource=report-7", Fencing_Mode="read").body == b"new"
    late = send("PUT", "/data?resource=report-7", b"old", Fencing_Token="6", Fencing_Holder="guid-6")
    assert late.status == 412
    assert late.problem["title"] == "StaleToken"
    assert late.problem["mark"]["token"] == "7"
    assert send("GET", "/data?resource=report-7").body == b"new"


@pytest.mark.parametrize(
    ("write", "delete"),
    [(("POST", "/data?resource=r"), ("POST", "/data/delete?resource=r")),
     (("PUT", "/data?resource=r"), ("DELETE", "/data?resource=r"))],
)  # fmt: skip
def test_missing_data_is_distinct_from_empty_data(send: Send, write: tuple[str, str], delete: tuple[str, str]) -> None:
    assert send("GET", "/mark?resource=r").status == 404
    send("POST", "/claim?resource=r")
    assert send("GET", "/data?resource=r").status == 404
    assert send(*delete).headers["Fencing-Existed"] == "no"
    send(*write, b"")
    empty = send("GET", "/data?resource=r")
    assert (empty.status, empty.body) == (200, b"")
    assert empty.headers["Cache-Control"] == "no-store"
    assert send(*delete).headers["Fencing-Existed"] == "yes"
    assert json.loads(send("GET", "/mark?resource=r").body)["written"] == "7"


def test_x_fencing_token_header_is_enforced(send: Send) -> None:
    assert send("PUT", "/data?resource=r", b"one", Fencing_Token="", X_Fencing_Token="7").status == 204
    assert send("PUT", "/data?resource=r", b"old", Fencing_Token="", X_Fencing_Token="6").status == 412


def test_numbered_request_is_applied_once(send: Send) -> None:
    for existed, duplicate in (("no", "no"), ("no", "yes")):
        response = send("PUT", "/data?resource=r", b"one", Fencing_Op="1")
        assert (response.status, response.headers["Fencing-Duplicate"]) == (204, duplicate)
        assert response.headers["Fencing-Existed"] == existed


@pytest.mark.parametrize(
    ("status", "method", "target", "body", "headers"),
    [
        (428, "PUT", "/data?resource=r", b"x", {"Fencing_Token": ""}),
        (428, "GET", "/data?resource=r", None, {"Fencing_Token": ""}),
        (400, "PUT", "/data?resource=r", b"x", {"Fencing_Token": "7.0"}),
        (400, "PUT", "/data?resource=r", b"x", {"Fencing_Token": "0"}),
        (400, "PUT", "/data?resource=r", b"x", {"Fencing_Mode": "admin"}),
        (400, "PUT", "/data?resource=r", b"x", {"Fencing_Version": "2"}),
        (400, "PUT", "/data?resource=r", b"x", {"Fencing_Claimed": "1"}),
        (400, "PUT", "/data", b"x", {}),
        (400, "PUT", "/data?resource=", b"x", {}),
        (400, "PUT", "/data?name=r", b"x", {}),
        (400, "PUT", "/data?resource=r&resource=s", b"x", {}),
        (400, "PUT", "/data?resource=a+b", b"x", {}),
        (400, "PUT", "/data?resource=%ff", b"x", {}),
        (400, "PUT", "/data?resource=100%", b"x", {}),
        (400, "PUT", "/data?resource=r", b"x", {"Content_Range": "bytes 4-4/5"}),
        (400, "PUT", "/data?resource=r", b"x", {"Content_Encoding": "gzip"}),
        (400, "PUT", "/data?resource=r", b"x", {"If_None_Match": "*"}),
        (404, "POST", "/claim/?resource=r", None, {}),
        (404, "PUT", "/data/r", b"x", {}),
        (405, "PATCH", "/data?resource=r", b"x", {}),
        (405, "GET", "/data/delete?resource=r", None, {}),
        (413, "PUT", "/data?resource=r", b"x" * 1001, {}),
        (413, "POST", "/data?resource=r", b"x" * 1001, {}),
    ],
)
def test_invalid_request_changes_nothing(
    send: Send, store: MemoryReceiver, status: int, method: str, target: str, body: bytes | None, headers: Any
) -> None:
    response = send(method, target, body, **headers)
    assert response.status == status
    assert response.problem["detail"]
    assert store.__dict__["_marks"] == {}


def test_put_without_content_length_returns_411(send: Send, store: MemoryReceiver) -> None:
    """``curl -X PUT`` sends such a request if the data argument is omitted."""
    assert send("GET", "/health").status == 204
    with (
        serving(gateway(store, key=False)) as url,
        socket.create_connection(("127.0.0.1", urlsplit(url).port or 0)) as client,
    ):
        client.sendall(b"PUT /data?resource=r HTTP/1.1\r\nHost: x\r\nFencing-Token: 7\r\n\r\n")
        assert client.recv(1000).startswith(b"HTTP/1.1 411 ")
    assert store.mark("r") is None


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (MarkCorrupt("r", "it is torn"), 500),
        (StoreFailed("r", "down"), 503),
        (StoreBusy("r", "busy"), 503),
        (UnsafeStore("r", "fsync is off"), 503),
        (OutcomeUnknown("r", Stamp(Token(7)), "no answer"), 504),
    ],
    ids=lambda value: type(value).__name__,
)
def test_store_errors_map_to_status_codes(
    send: Send, store: MemoryReceiver, monkeypatch: pytest.MonkeyPatch, error: ReceiverError, status: int
) -> None:
    def fail(_: object) -> Reply:
        raise error

    monkeypatch.setattr(store, "perform", fail)
    assert send("PUT", "/data?resource=r", b"x").problem["title"] == type(error).__name__
    assert send("PUT", "/data?resource=r", b"x").status == status
    health = send("GET", "/health")
    assert (health.status, type(error).__name__ in health.problem["detail"]) == (503, True)


def test_head_is_fenced_and_does_not_read_data(
    send: Send, store: MemoryReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert send("HEAD", "/data?resource=r").status == 404
    send("PUT", "/data?resource=r", b"data")
    monkeypatch.setattr(store, "size", {"r": 4}.get)  # like a real store, report the size without reading the data
    monkeypatch.setattr(store, "perform", None)
    head = send("HEAD", "/data?resource=r")
    assert (head.status, head.headers["Content-Length"], head.body) == (200, "4", b"")
    assert send("HEAD", "/data?resource=r", Fencing_Token="1").status == 412
    assert send("HEAD", "/data?resource=r", Fencing_Token="").status == 428


def test_x_fencing_token_header_is_accepted(send: Send) -> None:
    assert send("PUT", "/data?resource=r", b"data", Fencing_Token="", X_Fencing_Token="7").status == 204


@pytest.mark.parametrize("length", ["Content-Length: 1000", "Transfer-Encoding: chunked"])
def test_truncated_upload_is_not_written(store: MemoryReceiver, length: str) -> None:
    begun = []

    class Watched(MemoryReceiver):
        def perform(self, request: Request) -> Reply:
            begun.append(request.payload)
            return store.perform(request)

    with serving(gateway(Watched(), key=False)) as url:
        with socket.create_connection(("127.0.0.1", urlsplit(url).port or 0)) as client:
            client.sendall(f"PUT /data?resource=r HTTP/1.1\r\nHost: x\r\nFencing-Token: 7\r\n{length}\r\n\r\n".encode())
            client.sendall(b"3\r\nhal\r\n")
        assert sender(url)("PUT", "/data?resource=s", b"whole").status == 204
        eventually(lambda: begun, "the other one is there")
    assert begun == [b"whole"]


def test_key_is_required_except_for_health(store: MemoryReceiver) -> None:
    with serving(application := gateway(store, key="s3cret")) as url:
        send = sender(url)
        for authorization in ("", "Bearer", "Bearer s3cre", "Basic s3cret", "Bearer s3cret\xe9", "bearer S3CRET"):
            for method, path in routes_of(application) - {("GET", "/health")}:
                assert send(method, f"{path}?resource=r", b"", Authorization=authorization).status == 401
        assert send("GET", "/health").status == 204
        assert store.mark("r") is None
        for scheme in ("Bearer", "bearer", "BEARER"):
            assert send("PUT", "/data?resource=r", b"x", Authorization=f"{scheme} s3cret").status == 204


def test_log_escapes_control_characters(send: Send, caplog: pytest.LogCaptureFixture) -> None:
    send("POST", "/claim?resource=r", Fencing_Lock="%1B%5B2J%0Aid%2Fl")
    assert send("POST", "/claim?resource=r").problem["title"] == "WrongNamespace"
    (message,) = caplog.messages
    assert message.isprintable()


def test_key_defaults_to_the_variable_and_is_required(store, monkeypatch):
    with pytest.raises(ValueError, match=r"ZKFENCE_GATEWAY_KEY.*key=False"):
        gateway(store)
    monkeypatch.setenv("ZKFENCE_GATEWAY_KEY", "s3cret")
    with serving(gateway(store)) as url:
        assert sender(url)("POST", "/claim?resource=r").status == 401
        assert sender(url)("PUT", "/data?resource=r", b"x", Authorization="Bearer s3cret").status == 204
    with serving(gateway(store, key=False)) as url:
        assert sender(url)("PUT", "/data?resource=other", b"x").status == 204


@pytest.mark.parametrize("key", ["", "two words", "schlüssel", "line\nbreak"])
def test_key_with_invalid_characters_is_rejected(store: MemoryReceiver, key: str) -> None:
    with pytest.raises(ValueError, match="printable ASCII"):
        gateway(store, key=key)


def test_incomplete_stamp_error_explains_cause(send: Send) -> None:
    send("POST", "/claim?resource=r")
    for missing in ("Fencing_Lock", "Fencing_Holder"):
        refused = send("PUT", "/data?resource=r", b"x", **{missing: ""})
        assert refused.status == 412
        assert "whole stamp" in refused.problem["detail"]
        assert "zkfence namespace" not in refused.problem["detail"]


def test_all_encodings_of_name_share_one_mark(send, store):
    spellings = {
        "user:42": ["user:42", "user%3A42", "%75ser%3a42"],
        "a//b/../": ["a//b/../", "a%2F%2fb%2F%2E%2E%2F"],
        "a+b c;d=?": ["a%2Bb%20c;d=?", "a%2bb%20c%3Bd%3D%3F"],
        "é": ["%C3%A9", "%c3%a9"],
        "%41": ["%2541"],
    }
    for name, encodings in spellings.items():
        store.claim(name, Stamp(Token(8), "n/l", "guid-8"))
        for encoded in encodings:
            assert send("PUT", f"/data?resource={encoded}", b"late").problem["title"] == "StaleToken"
