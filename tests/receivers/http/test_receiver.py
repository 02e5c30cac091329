"""HttpReceiver behavior that the conformance tests do not cover."""

import os
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import trustme
from starlette.applications import Starlette
from starlette.requests import Request as HttpRequest
from starlette.responses import Response
from starlette.routing import Route

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import (
    Handle,
    HttpReceiver,
    InvalidName,
    InvalidStamp,
    Mark,
    MarkCorrupt,
    MemoryReceiver,
    OutcomeUnknown,
    OutOfOrder,
    ReadOnlyStamp,
    Receiver,
    ReceiverError,
    Reply,
    Request,
    StaleToken,
    Stamp,
    StoreBusy,
    StoreFailed,
    Token,
    TokenCollision,
    Unfenced,
    UnsafeStore,
    WrongLock,
    WrongNamespace,
    ZkfenceError,
    gateway,
)
from zkfence_receivers.conformance import Grant, stamp

from .tools.http_server import serving

SENT = stamp(7)
KNOWN = Mark(Token(8), Token(8), "other/lock", "guid-8")


@pytest.fixture
def store() -> MemoryReceiver:
    return MemoryReceiver()


@pytest.fixture
def url(store: MemoryReceiver) -> Iterator[str]:
    with serving(gateway(store, key=False)) as url:
        yield url


@pytest.fixture
def receiver(url: str) -> Iterator[HttpReceiver]:
    with HttpReceiver(url) as receiver:
        yield receiver


def test_names_map_to_distinct_resources(receiver: HttpReceiver, store: MemoryReceiver) -> None:
    names = ["a/b", "a//b", "a/./b", "/a/b", "a/b/", "a%2Fb", "..", "../a", "a b", "a+b", "a%20b", "a&b", "a=b", "a?b"]
    names += ["a#b", "a;b", "é", "e\u0301", "\x00", "\n", "resource=a", "x" * 255]
    for name in names:
        receiver.claim(name, Grant(7)).write(name.encode())
    assert store.__dict__["_data"] == {name: name.encode() for name in names}
    for name in names:
        assert receiver.claim(name, Grant(8)).read() == name.encode()


@pytest.mark.parametrize(
    "error",
    [
        StaleToken("r", SENT, KNOWN),
        TokenCollision("r", SENT, KNOWN),
        OutOfOrder("r", SENT, KNOWN),
        WrongLock("r", SENT, KNOWN),
        WrongNamespace("r", SENT, KNOWN),
        ReadOnlyStamp("r", SENT, None),
        Unfenced("r", SENT, None),
        MarkCorrupt("r", "it is torn"),
        MarkCorrupt("r", "it is torn", "Mend it"),
        OutcomeUnknown("r", SENT, "it has gone"),
        StoreBusy("r", "wait"),
        StoreFailed("r", "its disk is full"),
        UnsafeStore("r", "fsync is off"),
        ReceiverError("r", "something else"),
        InvalidName("too long for this store"),
        InvalidStamp("too new for this store"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_round_trip_through_gateway(error: ZkfenceError) -> None:
    class Failing(MemoryReceiver):
        def perform(self, request: Request) -> Reply:
            raise error

    with (
        serving(gateway(Failing(), key=False)) as url,
        HttpReceiver(url) as receiver,
        pytest.raises(type(error)) as caught,
    ):
        receiver.apply_stamped("r", b"data", SENT)
    assert (type(caught.value), str(caught.value)) == (type(error), str(error))
    vars(caught.value).pop("__notes__", [])  # added by apply_stamped
    assert vars(caught.value) == vars(error)


def test_mark_lookup_propagates_mark_corrupt(receiver: HttpReceiver, store: MemoryReceiver) -> None:
    def torn(_: str) -> Mark:
        raise MarkCorrupt("r", "it is torn")

    store.mark = torn  # type: ignore[method-assign]
    with pytest.raises(MarkCorrupt, match="it is torn"):
        receiver.mark("r")


class TestLostResponses:
    """Lost responses. The proxy matches a write by its body, because the headers are sent in a separate packet."""

    @pytest.fixture
    def proxy(self, url: str) -> Iterator[Proxy]:
        with Proxy(int(url.rpartition(":")[2])) as proxy:
            yield proxy

    @pytest.fixture
    def handle(self, proxy: Proxy) -> Iterator[Handle]:
        with HttpReceiver(f"http://127.0.0.1:{proxy.port}") as receiver:
            yield receiver.claim("r", Grant(7))

    def test_numbered_request_is_retried_and_applied_once(self, handle: Handle, proxy: Proxy) -> None:
        handle.write(b"one")
        proxy.lose_reply("POST /data/delete")
        assert handle.delete()
        proxy.lose_reply("two")
        handle.write(b"two")
        proxy.lose_reply("GET /data")
        assert handle.read() == b"two"
        assert proxy.lost == 3

    def test_mark_lookup_is_retried(self, proxy: Proxy) -> None:
        with HttpReceiver(f"http://127.0.0.1:{proxy.port}") as receiver:
            proxy.lose_reply("GET /mark")
            assert receiver.mark("r") is None
        assert proxy.lost == 1

    def test_newer_claim_before_retry_raises_outcome_unknown(
        self, handle: Handle, proxy: Proxy, store: MemoryReceiver
    ) -> None:
        """The retry is rejected although the first attempt was applied."""
        proxy.lose_reply("mine", then=lambda: store.claim("r", Grant(8)))
        with pytest.raises(OutcomeUnknown, match="sent twice"):
            handle.write(b"mine")
        assert store.claim("r", Grant(9)).read() == b"mine"

    def test_unnumbered_write_is_not_retried(self, proxy: Proxy, store: MemoryReceiver) -> None:
        proxy.lose_reply("one")
        with HttpReceiver(f"http://127.0.0.1:{proxy.port}") as receiver, pytest.raises(OutcomeUnknown) as caught:
            receiver.apply_stamped("r", b"one", Stamp(Token(7)))
        assert "do not send it again" in str(caught.value)
        assert proxy.lost == 1

    def test_rejected_claim_retry_raises_stale_token(self, handle: Handle, proxy: Proxy, store: MemoryReceiver) -> None:
        proxy.lose_reply("POST /claim", then=lambda: store.claim("r", Grant(9)))
        with HttpReceiver(f"http://127.0.0.1:{proxy.port}") as receiver, pytest.raises(StaleToken):
            receiver.claim("r", Grant(8))

    def test_failed_adopt_retry_raises_outcome_unknown(
        self, store: MemoryReceiver, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        store.__dict__["_data"]["old"] = b"data"
        with HttpReceiver(f"http://127.0.0.1:{proxy.port}") as receiver:
            again = iter([receiver._send])

            def send(*arguments: Any) -> Any:
                if (first := next(again, None)) is not None:
                    return first(*arguments)
                raise StoreFailed("old", "no gateway answers")

            monkeypatch.setattr(receiver, "_send", send)
            proxy.lose_reply("POST /adopt")
            with pytest.raises(OutcomeUnknown, match="claim again"):
                receiver.adopt("old", Grant(7))
        assert store.mark("old") is not None


def test_timeout_is_not_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retry would double the caller's timeout."""
    with socket.create_server(("127.0.0.1", 0)) as listener:  # queues the requests and never responds
        with HttpReceiver(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=0.5) as receiver:
            monkeypatch.setattr(receiver, "mark", lambda _: None)  # size() looks up the mark first
            with pytest.raises(OutcomeUnknown):
                receiver.apply_stamped("r", b"data", SENT)
            with pytest.raises(StoreFailed):
                receiver.size("r")
        methods = []
        listener.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                with listener.accept()[0] as connection:
                    methods.append(connection.recv(1 << 16).partition(b" ")[0])
    assert methods == [b"POST", b"HEAD"]


def test_connection_pool_is_lock_free(receiver: HttpReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal handler that raises inside urllib3's default queue could leave its mutex locked permanently."""
    for lock in ("mutex", "not_empty", "not_full"):
        monkeypatch.setattr(receiver._connections.pool, lock, None)
    receiver.claim("r", Grant(8)).write(b"data")


def test_size_does_not_download_data(
    receiver: HttpReceiver, store: MemoryReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert receiver.size("r") is None
    receiver.claim("r", Grant(8)).write(b"data")
    store._data["from before"] = b"data"
    with pytest.raises(Unfenced):
        receiver.size("from before")
    monkeypatch.setattr(receiver, "perform", None)  # fail if size() falls back to reading the data
    assert receiver.size("r") == 4


def test_closed_receiver_raises(receiver: HttpReceiver) -> None:
    handle = receiver.claim("r", Grant(7))
    receiver.close()
    with pytest.raises(StoreFailed, match="closed"):
        handle.write(b"data")


def test_unreachable_gateway_raises_store_failed(closed_address: str) -> None:
    with HttpReceiver(f"http://{closed_address}") as receiver:
        for attempt in (lambda: receiver.claim("r", Grant(7)), lambda: receiver.mark("r")):
            with pytest.raises(StoreFailed, match="nothing was sent"):
                attempt()


@pytest.mark.parametrize(
    ("status", "change", "reading"),
    [
        (200, OutcomeUnknown, StoreFailed),
        (302, OutcomeUnknown, StoreFailed),
        (404, StoreFailed, StoreFailed),
        (408, OutcomeUnknown, StoreFailed),
        (502, OutcomeUnknown, StoreFailed),
    ],
)
def test_non_gateway_response_raises(status: int, change: Any, reading: Any) -> None:
    """Such responses come from a wrong URL, or from a proxy whose gateway is down."""

    async def respond(_: HttpRequest) -> Response:
        return Response("<html>", status, {"Location": "/"})

    routes = [Route("/{path:path}", respond, methods=["GET", "PUT", "POST", "DELETE"])]
    with serving(Starlette(routes=routes)) as url, HttpReceiver(url) as receiver:
        with pytest.raises(change, match="not a gateway's response"):
            receiver.apply_stamped("r", b"data", SENT)
        with pytest.raises(reading, match="not a gateway's response"):
            receiver.mark("r")


@pytest.mark.parametrize(
    "url",
    [
        *("", "gateway:8700", "ftp://gateway", "http://", "http://gateway/?resource=r", "http://gateway:http"),
        *("ftp://user:s3cret@gateway", "https://user:s3/cret@gateway"),
    ],
)
def test_invalid_url_error_hides_password(url: str) -> None:
    with pytest.raises(ValueError, match="a gateway's URL") as caught:
        HttpReceiver(url)
    assert "cret" not in str(caught.value)


def test_wrong_path_error_names_the_path(url: str) -> None:
    with HttpReceiver(f"{url}/reports") as receiver:
        for attempt in (lambda: receiver.claim("r", Grant(7)), lambda: receiver.apply_stamped("r", b"data", SENT)):
            with pytest.raises(StoreFailed, match=r"no route '/reports/(claim|data)'. Check the URL"):
                attempt()


def test_invalid_key_error_does_not_leak_key() -> None:
    with pytest.raises(ValueError, match="whitespace") as caught:
        HttpReceiver("http://gateway", key="s3cret\n")
    assert "s3cret" not in str(caught.value)


@pytest.mark.slow
def test_forked_child_uses_separate_connections(receiver: HttpReceiver) -> None:
    receiver.claim("r", Grant(7)).write(b"parent")
    child = os.fork()
    if child == 0:
        right = all(receiver.claim(f"child-{number}", Grant(7)).read() is None for number in range(50))
        os._exit(0 if right else 1)
    for number in range(50):
        assert receiver.claim("r", Grant(8 + number)).read() == b"parent"
    assert os.waitpid(child, 0)[1] == 0


def test_tls_certificate_is_verified(store: Receiver, tmp_path: Path) -> None:
    authority = trustme.CA()
    certificate = tmp_path / "gateway.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    trusting = ssl.create_default_context()
    authority.configure_trust(trusting)
    with serving(gateway(store, key=False), ssl_certfile=certificate) as url:
        with HttpReceiver(url, tls=trusting) as receiver:
            receiver.claim("r", Grant(7)).write(b"data")
        with closing(HttpReceiver(url)) as receiver, pytest.raises(StoreFailed, match="CERTIFICATE_VERIFY_FAILED"):
            receiver.claim("r", Grant(8))


def test_tls_error_after_handshake_raises_outcome_unknown(tmp_path: Path) -> None:
    """The server receives the request, then responds in plaintext, as a faulty proxy might."""
    authority, certificate, trusting = trustme.CA(), tmp_path / "gateway.pem", ssl.create_default_context()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    authority.configure_trust(trusting)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate)

    def respond(listener: socket.socket) -> None:
        with server.wrap_socket(listener.accept()[0], server_side=True) as client:
            assert client.recv(1 << 16).startswith(b"POST /data/delete")
            os.write(client.fileno(), b"HTTP/1.1 502 Bad Gateway\r\n\r\n")  # write to the raw socket, bypassing TLS

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:
        responding = threads.submit(respond, listener)
        url = f"https://127.0.0.1:{listener.getsockname()[1]}"
        with HttpReceiver(url, tls=trusting) as receiver, pytest.raises(OutcomeUnknown, match="SSL"):
            receiver.apply_stamped("r", None, SENT)
        responding.result()
    with pytest.raises(ValueError, match="https"):
        HttpReceiver("http://gateway", tls=trusting)


def test_https_url_for_plain_gateway_fails_handshake(url: str) -> None:
    with (
        HttpReceiver(url.replace("http:", "https:")) as receiver,
        pytest.raises(StoreFailed, match="TLS handshake"),
    ):
        receiver.claim("r", Grant(7))
