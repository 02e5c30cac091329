"""HTTP server that runs an ASGI application in a background thread."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import uvicorn

if TYPE_CHECKING:
    from starlette.applications import Starlette
    from starlette.types import ASGIApp


def routes_of(application: Starlette) -> set[tuple[str, str]]:
    """Return the method and path of every route, so that a test also covers the routes that are added later."""
    routes: list[Any] = application.routes
    return {(method, route.path) for route in routes for method in route.methods - {"HEAD"}}


@contextmanager
def serving(application: ASGIApp, **options: Any) -> Iterator[str]:
    """Serve the application on a loopback port and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # avoid Nagle's 40 ms delay per response
        config = uvicorn.Config(
            application, log_level="warning", lifespan="off", timeout_graceful_shutdown=10, **options
        )
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            scheme = "https" if options else "http"
            yield f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()
