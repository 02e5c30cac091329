"""urllib3 connection pools for the gateway client and for etcd."""

import queue
import ssl
from typing import Any, Final

import urllib3
from urllib3.connection import HTTPSConnection
from urllib3.exceptions import NewConnectionError

_MAX_IDLE: Final = 16


class _IdleConnections(queue.LifoQueue[Any]):
    """A queue of idle connections. It takes no lock, because a KeyboardInterrupt could leave the lock held."""

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        if len(self.queue) < _MAX_IDLE:
            self.queue.append(item)
        elif item is not None:
            item.close()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        try:
            return self.queue.pop()
        except IndexError:
            raise queue.Empty from None


class _SecureConnection(HTTPSConnection):
    """Reports a failed TLS handshake as `NewConnectionError`, so that callers know that no request was sent."""

    def connect(self) -> None:
        try:
            super().connect()
        except ssl.SSLError as error:
            raise NewConnectionError(
                self, f"TLS handshake failed (no TLS, or an untrusted certificate): {error}"
            ) from error


class _PlainPool(urllib3.HTTPConnectionPool):
    QueueCls = _IdleConnections


class _SecurePool(urllib3.HTTPSConnectionPool):
    QueueCls = _IdleConnections
    ConnectionCls = _SecureConnection


def create_pool(host: str, port: int | None, tls: ssl.SSLContext | None) -> urllib3.HTTPConnectionPool:
    return _PlainPool(host, port) if tls is None else _SecurePool(host, port, ssl_context=tls)
