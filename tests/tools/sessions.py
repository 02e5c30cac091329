"""Helpers that expire a ZooKeeper session or drop one of its requests."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient

from zkfence._core._operations import Create
from zkfence._session._kazoo import BatchResponse, KazooAdapter


def end_session(client: KazooClient, hosts: str) -> None:
    """Expire the client's session by closing it from a second connection."""
    twin = KazooClient(hosts, client_id=client.client_id)
    twin.start()
    twin.stop()
    twin.close()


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
