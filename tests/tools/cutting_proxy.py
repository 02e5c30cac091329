"""TCP proxies that cut a connection at a chosen packet."""

import contextlib
import re
import socket

from .lossy_proxy import Proxy, _cut


class CuttingProxy(Proxy):
    """Closes the connection instead of forwarding one packet.

    Subclasses split the stream into their protocol's packets, which unlike TCP's segments do not depend on timing.
    """

    def __init__(self, port):
        super().__init__(port)
        self.restore()

    def cut_at(self, direction, number, *, outage=False):
        """Drop the ``number``-th "request" or "response" from now on, counted from 1.

        With ``outage``, all other connections are then closed too, and new ones are refused until `restore`.
        """
        self.was_cut, self._outage, self._remaining, self._direction = False, outage, number, direction

    def restore(self):
        self._direction, self.refusing = None, False

    def _packets(self, stream, direction):
        raise NotImplementedError

    def _forward(self, source, target, direction):
        with contextlib.suppress(OSError), source.makefile("rb") as stream:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for packet in self._packets(stream, direction):
                if direction == self._direction:
                    self._remaining -= 1
                    if not self._remaining:
                        self.was_cut, self.refusing = True, self._outage
                        _cut(*self._sockets if self._outage else ())
                        break
                target.sendall(packet)
        _cut(source, target)

    def _requests(self, client, server, _):
        self._forward(client, server, "request")

    def _replies(self, client, server, _):
        self._forward(server, client, "response")


class CuttingMySQL(CuttingProxy):
    """Counts TLS records once the connection is encrypted."""

    def _packets(self, stream, direction):
        while header := stream.read(4):
            if re.match(rb"[\x14-\x17]\x03[\x01-\x03]", header):  # no test sends a MySQL packet of that size
                header += stream.read(1)
                yield header + stream.read(int.from_bytes(header[3:]))
            else:
                yield header + stream.read(int.from_bytes(header[:3], "little"))


class CuttingPostgres(CuttingProxy):
    """Does not support TLS."""

    def _packets(self, stream, direction):
        while direction == "response" and stream.peek(1)[:1] == b"N":  # the server declines to encrypt
            yield stream.read(1)
        while first := stream.peek(1):
            kind = b"" if first[0] == 0 else stream.read(1)  # the start-up messages have no type
            size = stream.read(4)
            yield kind + size + stream.read(max(int.from_bytes(size) - 4, 0))


class CuttingRedis(CuttingProxy):
    """Counts each argument of a command, and each element of a response."""

    def _packets(self, stream, direction):
        while line := stream.readline():
            size = re.match(rb"[$=](\d+)", line)
            yield line + (stream.read(int(size[1]) + 2) if size else b"")


class CuttingHttp(CuttingProxy):
    """Counts a message's head and its body."""

    def _packets(self, stream, direction):
        head = b""
        while line := stream.readline():
            head += line
            if line == b"\r\n":
                yield head
                if size := re.search(rb"(?im)^content-length: *([1-9]\d*)", head):
                    yield stream.read(int(size[1]))
                head = b""
