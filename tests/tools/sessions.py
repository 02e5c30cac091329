"""Helpers that expire a ZooKeeper session or drop one of its requests."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient

from zkfence._core._operations import Create
from zkfence._session._kazoo import BatchResponse, KazooAdapter

from .proxy import CLOSE
from .waiting import TIMEOUT, eventually


def end_session(client: KazooClient, hosts: str) -> None:
    """Expire the client's session by closing it from a second connection."""
    session_id, password = client.client_id
    host, _, port = hosts.rpartition(":")
    handshake = struct.pack(">iqiqi16s?", 0, 0, 10_000, session_id, len(password), password, False)
    close = struct.pack(">ii", 1, CLOSE)

    def has_expired() -> bool:
        with socket.create_connection((host, int(port)), TIMEOUT) as twin, twin.makefile("rb") as responses:
            twin.sendall(b"".join(len(frame).to_bytes(4) + frame for frame in (handshake, close)))
            with contextlib.suppress(ConnectionError):
                return responses.read()[8:12] == bytes(4)  # the server reports an expired session as a timeout of 0
        return False

    # The client reconnects at once, and can take its session back before the server processes the close request.
    eventually(has_expired, "the session has expired")


def drop_next_create(kazoo: KazooAdapter, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Drop the next create, as kazoo can when a session expires. Return an event that is set once it is dropped."""
    send = kazoo.send
    lost = threading.Event()

    def lose(operations: Any, acl: Any, done: Callable[[BatchResponse], object]) -> BatchResponse:
        if lost.is_set() or not isinstance(operations[0], Create):
            return send(operations, acl, done)
        lost.set()
        return BatchResponse(len(operations), done)

    monkeypatch.setattr(kazoo, "send", lose)
    return lost
