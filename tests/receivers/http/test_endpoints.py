"""Fencing in custom FastAPI and Django endpoints."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import django
import httpx2
import pytest
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, override_settings
from django.urls import path
from fastapi import FastAPI, Request
from starlette.testclient import TestClient

from zkfence_receivers import SqliteReceiver, Stamp, Token, ZkfenceError
from zkfence_receivers.endpoints import answer_refusal, caller

Call = Callable[..., httpx2.Response]


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SqliteReceiver]:
    with SqliteReceiver(tmp_path / "store.db") as store:
        store.claim("hits", Stamp(Token(1), op=1)).write(b"0")
        yield store


def is_current(_: Stamp) -> bool:
    """Stub for the ZooKeeper lease check. Some tests patch it."""
    return True


def add(store: SqliteReceiver, headers: Any) -> str:
    """Increment a counter. This is the endpoint's body, which is not idempotent without fencing."""
    hits = store.claim("hits", caller(headers, is_current=is_current))
    count = int(hits.read() or b"0") + 1
    hits.write(b"%d" % count)
    return str(count)


def fastapi_calls(store: SqliteReceiver) -> Call:
    app = FastAPI()
    app.add_exception_handler(ZkfenceError, answer_refusal)

    @app.post("/hits")
    def hits(request: Request) -> str:
        return add(store, request.headers)

    @app.post("/bug")
    def bug() -> None:
        raise ZkfenceError("a lock's, for example")

    client = TestClient(app, raise_server_exceptions=False)
    return lambda url, headers=None: client.post(url, headers=headers)


def django_urls(store: SqliteReceiver) -> ModuleType:
    def hits(request: HttpRequest) -> HttpResponse:
        return HttpResponse(add(store, request.headers))

    async def hits_async(request: HttpRequest) -> HttpResponse:
        return HttpResponse(await asyncio.to_thread(add, store, request.headers))

    def bug(_: HttpRequest) -> HttpResponse:
        raise ZkfenceError("a lock's, for example")

    urls = ModuleType("urls")
    urls.urlpatterns = [path("hits", hits), path("hits-async", hits_async), path("bug", bug)]  # type: ignore[attr-defined]
    return urls


@pytest.fixture(params=["fastapi", "django", "django-async"])
def call(request: pytest.FixtureRequest, store: SqliteReceiver) -> Iterator[Call]:
    if request.param == "fastapi":
        yield fastapi_calls(store)
        return
    if not settings.configured:
        settings.configure()
        django.setup()
    middleware = ["zkfence_receivers.endpoints.RefusalMiddleware"]
    with override_settings(ROOT_URLCONF=django_urls(store), MIDDLEWARE=middleware, ALLOWED_HOSTS=["testserver"]):

        def post(url: str, headers: dict[str, str] | None = None) -> Any:
            if request.param == "django":
                return Client(raise_request_exception=False).post(url, headers=headers)
            client = AsyncClient(raise_request_exception=False)
            return asyncio.run(client.post(url.replace("hits", "hits-async"), headers=headers))

        yield post


def stamp(token: int, op: int | None = 1) -> dict[str, str]:
    return Stamp(Token(token), op=op).to_headers()


def test_current_holder_calls_succeed(call: Call, store: SqliteReceiver) -> None:
    for op in (1, 2, 3):
        assert call("/hits", stamp(7, op)).status_code == 200
    assert store.size("hits") == 1
    assert store.claim("hits", Stamp(Token(8), op=1)).read() == b"3"


def test_stale_holder_gets_412_problem_response(call: Call) -> None:
    assert call("/hits", stamp(8)).status_code == 200
    refused = call("/hits", stamp(7))
    assert refused.status_code == 412
    assert refused.headers["Content-Type"] == "application/problem+json"
    assert refused.json()["title"] == "StaleToken"
    assert refused.json()["mark"]["token"] == "8"


def test_repeated_call_is_not_applied_twice(call: Call, store: SqliteReceiver) -> None:
    assert call("/hits", stamp(7)).status_code == 200
    repeated = call("/hits", stamp(7))
    assert repeated.status_code == 412
    assert repeated.json()["title"] == "OutOfOrder"
    assert store.claim("hits", Stamp(Token(8), op=1)).read() == b"1"


def test_missing_or_invalid_stamp_is_rejected(call: Call) -> None:
    assert call("/hits").status_code == 428
    assert call("/hits", {"Fencing-Token": "seven"}).status_code == 400
    assert call("/hits", {"X-Fencing-Token": "7"}).status_code == 200


def test_lost_lease_returns_412_and_failed_check_503(
    call: Call, store: SqliteReceiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "is_current", lambda _: False)
    refused = call("/hits", stamp(7))
    assert (refused.status_code, refused.json()["title"]) == (412, "LeaseOver")
    monkeypatch.setitem(globals(), "is_current", lambda _: 1 / 0)
    unknown = call("/hits", stamp(7))
    assert (unknown.status_code, unknown.headers["Retry-After"]) == (503, "1")
    assert store.claim("hits", Stamp(Token(8), op=1)).read() == b"0"


def test_passing_request_instead_of_headers_raises_type_error() -> None:
    with pytest.raises(TypeError, match=r"request\.headers, got Request"):
        caller(Request({"type": "http", "headers": []}))


def test_other_errors_propagate_to_framework(call: Call) -> None:
    response = call("/bug")
    assert response.status_code == 500
    assert response.headers["Content-Type"] != "application/problem+json"
