"""Minimal blocking ZooKeeper client for the baseline lock. See zookeeper.jute for the wire format."""

import socket
import struct
from typing import Final

_CREATE: Final = 1
_DELETE: Final = 2
_GET_DATA: Final = 4
_CREATE2: Final = 15
_CLOSE: Final = -11

_PERSISTENT: Final = 0
_EPHEMERAL_SEQUENTIAL: Final = 3

_LENGTH: Final = struct.Struct(">i")
_REQUEST: Final = struct.Struct(">iii")  # length of what follows, xid, operation
_REPLY: Final = struct.Struct(">iqi")  # xid, zxid, error


def _text(text: bytes) -> bytes:
    return _LENGTH.pack(len(text)) + text


# ACL that grants all permissions to everyone
_OPEN_ACL: Final = struct.pack(">ii", 1, 31) + _text(b"world") + _text(b"anyone")


class Connection:
    """A ZooKeeper session. It sends no pings, so it expires if left idle."""

    def __init__(self, host: str, port: int, session_timeout: float) -> None:
        self._socket = socket.create_connection((host, port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        self._xid = 0
        connect = struct.pack(">iqiq", 0, 0, round(session_timeout * 1000), 0) + _text(bytes(16)) + b"\0"
        self._socket.sendall(_text(connect))
        self._receive()

    def close(self) -> None:
        self._socket.sendall(self._request(_CLOSE, b""))
        self._input.close()
        self._socket.close()

    def enqueue(self, parent: bytes, *, create_parent: bool) -> bytes:
        """Create a contender node and read its parent in one round trip. Return the new node's path."""
        first = self._create(_CREATE, parent, _PERSISTENT) if create_parent else b""
        create = self._create(_CREATE2, parent + b"/x-", _EPHEMERAL_SEQUENTIAL)
        self._socket.sendall(first + create + self._request(_GET_DATA, _text(parent) + b"\0"))  # no watch
        if create_parent:
            self._reply()  # the parent may already exist; any other error also fails the next request
        created = self._result()
        self._result()
        (length,) = _LENGTH.unpack_from(created)
        return created[4 : 4 + length]

    def await_deletion(self, path: bytes) -> None:
        self._socket.sendall(self._request(_GET_DATA, _text(path) + b"\1"))
        error, _ = self._reply()
        if not error:
            self._receive()  # wait for the watch event

    def delete(self, path: bytes) -> None:
        self._socket.sendall(self._request(_DELETE, _text(path) + _LENGTH.pack(-1)))
        self._result()

    def _create(self, operation: int, path: bytes, flags: int) -> bytes:
        return self._request(operation, _text(path) + _text(b"") + _OPEN_ACL + _LENGTH.pack(flags))

    def _request(self, operation: int, body: bytes) -> bytes:
        self._xid += 1
        return _REQUEST.pack(8 + len(body), self._xid, operation) + body

    def _result(self) -> bytes:
        error, body = self._reply()
        if error:
            raise OSError(f"ZooKeeper returned error {error}")
        return body

    def _reply(self) -> tuple[int, bytes]:
        reply = self._receive()
        return _REPLY.unpack_from(reply)[2], reply[_REPLY.size :]

    def _receive(self) -> bytes:
        (length,) = _LENGTH.unpack(self._read(4))
        return self._read(length)

    def _read(self, size: int) -> bytes:
        data = self._input.read(size)
        if len(data) < size:
            raise ConnectionError("ZooKeeper has closed the connection")
        return data
