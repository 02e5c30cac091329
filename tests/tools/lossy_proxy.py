"""A TCP proxy that drops selected requests or responses."""

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Self


class Proxy:
    """Drops the next request that contains a given text, or its response, and closes the connection.

    With `lose_request`, the server never receives the request. With `lose_reply`, it does, but the response is lost.
    ``lost`` counts the drops. While ``refusing`` is set, new connections are closed immediately.
    """

    def __init__(self, port: int) -> None:
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        self.refusing = False
        self.lost = 0
        self._request: bytes | None = None
        self._reply: bytes | None = None
        self._then: Callable[[], object] = lambda: None
        self._threads: list[threading.Thread] = []
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> Self:
        self._start(self._accept)
        return self

    def __exit__(self, *exception: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        for each in self._sockets:
            _cut(each)
        for thread in self._threads:
            thread.join()
        for each in [self._listener, *self._sockets]:
            each.close()

    def lose_request(self, text: str) -> None:
        self._request = text.encode()

    def lose_reply(self, text: str, then: Callable[[], object] = lambda: None) -> None:
        """Drop the response to the next matching request. ``then`` is called just before the client is disconnected."""
        self._then = then
        self._reply = text.encode()

    def _start(self, target: object, *arguments: object) -> None:
        thread = threading.Thread(target=target, args=arguments, daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            if self.refusing:
                client.close()
                continue
            server = socket.create_connection(("127.0.0.1", self._port))
            self._sockets += [client, server]
            drop_reply = threading.Event()
            self._start(self._requests, client, server, drop_reply)
            self._start(self._replies, client, server, drop_reply)

    def _requests(self, client: socket.socket, server: socket.socket, drop_reply: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := client.recv(1 << 20):
                if self._request and self._request in data:
                    self._request = None
                    break
                if self._reply and self._reply in data:
                    self._reply = None
                    drop_reply.set()
                server.sendall(data)
            else:
                _cut(client, server)
                return
            self.lost += 1
        _cut(client, server)

    def _replies(self, client: socket.socket, server: socket.socket, drop_reply: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := server.recv(1 << 20):
                if drop_reply.is_set():
                    self._then()
                    self.lost += 1
                    break
                client.sendall(data)
        _cut(client, server)


def _cut(*sockets: socket.socket) -> None:
    for each in sockets:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
