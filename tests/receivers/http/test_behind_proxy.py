"""HttpReceiver behind a proxy that resends requests or responds itself. The drills repeat this with a real nginx."""

from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest
import urllib3
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from zkfence_receivers import HttpReceiver, MemoryReceiver, OutcomeUnknown, StoreFailed, gateway
from zkfence_receivers.conformance import Grant, stamp

from .tools.http_server import serving

Forward = Callable[[], Response]
PAYLOADS = pytest.mark.parametrize("payload", [b"new", b"n" * 100_000, None], ids=["small", "large", "delete"])


class ReverseProxy:
    """Like nginx, resends every request except a POST if the gateway does not respond.

    ``fault`` handles the next change instead of the gateway, which is then regarded as not having responded.
    """

    def __init__(self, upstream: str) -> None:
        self._upstream = upstream
        self.fault: Callable[[Forward], object] | None = None
        self.status = 504  # of the proxy's own response
        self.changes: list[str] = []

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        response = await run_in_threadpool(self._respond, request, await request.body())
        await response(scope, receive, send)

    def _respond(self, request: Request, body: bytes) -> Response:
        def forward() -> Response:
            url = f"{self._upstream}{request.url.path}?{request.url.query}"
            found = urllib3.request(request.method, url, body=body, headers=dict(request.headers), retries=False)
            return Response(found.data, found.status, dict(found.headers))

        if request.method != "GET":
            self.changes.append(request.method)
            fault, self.fault = self.fault, None
            if fault is not None:
                fault(forward)
                if request.method == "POST":
                    return Response("<html>", self.status)
        return forward()


@pytest.fixture
def store() -> MemoryReceiver:
    store = MemoryReceiver()
    store.claim("r", Grant(6)).write(b"old")
    return store


@pytest.fixture
def proxy(store: MemoryReceiver) -> Iterator[ReverseProxy]:
    with serving(gateway(store, key=False)) as url:
        yield ReverseProxy(url)


@pytest.fixture
def receiver(proxy: ReverseProxy) -> Iterator[HttpReceiver]:
    with serving(proxy) as url, HttpReceiver(url) as receiver:
        yield receiver


@PAYLOADS
def test_applied_change_is_not_reported_as_stale(
    receiver: HttpReceiver, proxy: ReverseProxy, store: MemoryReceiver, payload: bytes | None
) -> None:
    proxy.fault = lambda forward: (forward(), store.claim("r", Grant(8)))
    with pytest.raises(OutcomeUnknown):
        receiver.apply_stamped("r", payload, stamp(7, op=1))
    assert store.claim("r", Grant(9)).read() == payload


@PAYLOADS
def test_delegate_is_not_told_of_success_while_a_copy_is_delayed(
    receiver: HttpReceiver, proxy: ReverseProxy, payload: bytes | None
) -> None:
    """After a success the task would write again, and the delayed copy would overwrite that."""
    handle = receiver.claim("r", stamp(7, op=None))
    proxy.fault = lambda _: None
    with pytest.raises(OutcomeUnknown):
        handle.delete() if payload is None else handle.write(payload)
    assert handle.read() == b"old"


@pytest.mark.parametrize("status", [502, 504])
def test_numbered_change_survives_a_failed_gateway(receiver: HttpReceiver, proxy: ReverseProxy, status: int) -> None:
    delayed: list[Forward] = []
    handle = receiver.claim("r", Grant(7))
    proxy.fault, proxy.status = delayed.append, status
    assert handle.delete()
    handle.write(b"new")
    assert delayed[0]().status_code == 412
    assert handle.read() == b"new"


@pytest.mark.parametrize("status", [404, 405, 500, 503])
def test_unnumbered_change_is_sent_only_once(receiver: HttpReceiver, proxy: ReverseProxy, status: int) -> None:
    proxy.fault, proxy.status = lambda _: None, status
    with suppress(StoreFailed, OutcomeUnknown):
        receiver.apply_stamped("r", b"new", stamp(7, op=None))
    assert proxy.changes == ["POST"]
