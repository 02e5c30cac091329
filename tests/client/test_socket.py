"""Tests for `BufferedSocket`."""

import contextlib
import select
import socket
from collections.abc import Callable, Iterator

import pytest

import zkfence
from zkfence._client._socket import BufferedSocket


@pytest.fixture
def pair() -> Iterator[tuple[BufferedSocket, socket.socket]]:
    """Yield a `BufferedSocket` and its peer, which plays the server."""
    ours, theirs = socket.socketpair()
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    theirs.settimeout(10)
    sock = BufferedSocket(ours)
    sock.setblocking(False)
    with contextlib.closing(sock), theirs:
        yield sock, theirs


def test_send_is_buffered_until_flush(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, server = pair
    sock.send(b"one")
    sock.send(b"two")
    server.setblocking(False)
    with pytest.raises(BlockingIOError):
        server.recv(10)
    sock.flush()
    assert server.recv(10) == b"onetwo"


def test_partial_writes_preserve_order(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, server = pair
    sent = bytes(range(256)) * 8192
    sock.send(sent)
    assert not sock.has_room
    got = bytearray()
    while len(got) < len(sent):
        sock.flush()
        got += server.recv(65536)
        if len(got) < len(sent) / 2:
            assert sock.wants == select.POLLIN | select.POLLOUT
    assert got == sent
    assert sock.has_room
    assert sock.wants == select.POLLIN


def test_recv_buffers_extra_bytes(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, server = pair
    server.sendall(b"abcdef")
    assert sock.pending() == 0
    assert sock.recv(2) == b"ab"
    assert sock.pending() == 4
    assert sock.recv(10) == b"cdef"
    with pytest.raises(BlockingIOError):
        sock.recv(1)


def test_receive_returns_buffered_data_first(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, server = pair
    server.sendall(b"abc")
    assert sock.recv(1) == b"a"
    server.sendall(b"def")
    assert sock.receive() == b"bc"
    assert sock.receive() == b"def"
    assert sock.receive() is None
    server.close()
    assert sock.receive() == b""


def test_announce_marks_socket_readable_until_next_receive(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, _ = pair
    sock.announce()
    assert sock.has_input
    assert sock.receive() is None
    assert not sock.has_input


def test_flush_raises_on_broken_connection(pair: tuple[BufferedSocket, socket.socket]) -> None:
    sock, server = pair
    server.close()
    sock.send(b"x")
    with pytest.raises(OSError, match="Broken pipe"):
        sock.flush()


def test_blocking_mode_behaves_like_plain_socket() -> None:
    ours, theirs = socket.socketpair()
    with contextlib.closing(BufferedSocket(ours)) as sock, theirs:
        ours.settimeout(10)
        sock.sendall(b"isro")
        assert theirs.recv(10) == b"isro"
        theirs.sendall(b"rw")
        assert sock.recv(10) == b"rw"


def test_client_works_without_select_poll(
    connect: Callable[..., zkfence.Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(select, "poll")
    client = connect()
    for _ in range(3):
        assert client.exists("/") is not None
