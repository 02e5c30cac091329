"""A server that hangs, and a client that does not wait for it for long."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from zkfence_receivers.testing import LocalRedis

PATIENT: Final = {"socket_timeout": 60.0}  # seconds; what a client is made with


@contextlib.contextmanager
def hanging(server: LocalRedis, client: Any) -> Iterator[None]:
    """Only meanwhile is the client, a blocking one or not, soon out of patience: what the server does answer may take
    its time on a busy machine."""
    server.pause()
    _wait_for(client, 0.1)
    try:
        yield
    finally:
        server.resume()
        _wait_for(client, PATIENT["socket_timeout"])


def set_patience(connection: Any, seconds: float) -> None:
    """How long a blocking connection waits from now on; where it has to connect anew, it is as before."""
    if hasattr(connection, "update_current_socket_timeout"):
        connection.update_current_socket_timeout(seconds)
    elif getattr(connection, "_sock", None):  # older redis-py
        connection._sock.settimeout(seconds)
        connection._parser._buffer.socket_timeout = seconds


def _wait_for(client: Any, seconds: float) -> None:
    pool = client.connection_pool
    pool.connection_kwargs["socket_timeout"] = seconds
    for connection in pool._available_connections:
        connection.socket_timeout = seconds
        set_patience(connection, seconds)
