"""A TCP proxy that counts round trips on the wire, where a driver's hidden waits are visible."""

import contextlib

from .lossy_proxy import Proxy


class RoundTrips(Proxy):
    """A round trip begins when a client sends data on a new connection, or after it has received some.

    ``count`` counts them. ``on_begin`` is called before that data is forwarded, in the connection's thread.
    """

    def __init__(self, port):
        super().__init__(port)
        self.count = 0
        self.on_begin = lambda: None

    def _requests(self, client, server, is_waiting):
        with contextlib.suppress(OSError):
            while data := client.recv(1 << 20):
                if not is_waiting.is_set():
                    is_waiting.set()
                    self.count += 1
                    self.on_begin()
                server.sendall(data)
        super()._requests(client, server, is_waiting)  # disconnects the server

    def _replies(self, client, server, is_waiting):
        with contextlib.suppress(OSError):
            while data := server.recv(1 << 20):
                is_waiting.clear()
                client.sendall(data)
        super()._replies(client, server, is_waiting)  # disconnects the client
