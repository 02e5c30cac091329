"""Tests for the fallback on unknown kazoo versions: kazoo's I/O loop with zkfence's handler."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
from collections.abc import Callable

import pytest
from kazoo.exceptions import ConnectionLoss
from kazoo.protocol.states import Callback

import zkfence
from tests.tools.waiting import eventually, time_limit
from zkfence._client import _client, _compat
from zkfence._client._connection import BatchingConnection
from zkfence._client._handler import Handler, may_block, never_blocks
from zkfence._session._session import Session
from zkfence.testing import LocalEnsemble

from .conftest import Proxy

Connect = Callable[..., zkfence.Client]


@pytest.fixture(autouse=True)
def unknown_kazoo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_compat.kazoo, "__version__", "2.99.0")
    monkeypatch.setattr(_client, "_warned", False)


def work(client: zkfence.Client, root: str, rounds: int) -> None:
    client.ensure_path(root)
    for number in range(rounds):
        created = client.create_async(f"{root}/x-", b"d" * number, ephemeral=True, sequence=True)
        children = client.get_children_async(root)
        path = created.get(timeout=60)
        assert path.rpartition("/")[2] in children.get(timeout=60)
        assert client.get(path)[0] == b"d" * number
        client.delete(path)
        assert client.exists(path) is None


@pytest.mark.slow
def test_unknown_kazoo_uses_fallback_and_warns_once(
    connect: Connect, caplog: pytest.LogCaptureFixture, zkfence_namespace: str
) -> None:
    caplog.set_level(logging.WARNING, "zkfence")
    clients = [connect(session_timeout=7.0), connect(session_timeout=7.0)]
    assert not any(isinstance(client._connection, BatchingConnection) for client in clients)
    assert len([message for message in caplog.messages if "2.99.0 is not 2.11" in message]) == 1
    assert clients[0].negotiated_timeout == 7.0
    work(clients[0], zkfence_namespace, 3)


@pytest.mark.slow
def test_requests_from_many_threads(connect: Connect, zkfence_namespace: str) -> None:
    client = connect()
    errors: list[BaseException] = []

    def run(number: int) -> None:
        try:
            work(client, f"{zkfence_namespace}-{number}", 15)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not errors
    assert not client._connection._read_sock._wakeups


def test_fragmented_and_truncated_responses(proxy: Proxy, connect: Connect, zkfence_namespace: str) -> None:
    client = connect(proxy.hosts)
    proxy.chunk_size = 3
    work(client, zkfence_namespace, 3)
    proxy.cut_after = 10
    with pytest.raises(ConnectionLoss):
        client.get(zkfence_namespace)
    assert client.retry(client.get, zkfence_namespace)[0] == b""


def test_large_response(connect: Connect, zkfence_namespace: str) -> None:
    client = connect()
    data = bytes(1_000_000)
    client.create(zkfence_namespace, data)
    assert client.get(zkfence_namespace)[0] == data


@pytest.mark.slow
def test_paused_server_blocks_neither_async_requests_nor_stop(killable: LocalEnsemble, connect: Connect) -> None:
    client = connect(killable.hosts, session_timeout=30.0)
    killable.nodes[0].pause()
    responses = [client.exists_async("/") for _ in range(3000)]
    killable.nodes[0].resume()
    for response in responses:
        with contextlib.suppress(ConnectionLoss):
            response.get(timeout=60)
    killable.nodes[0].pause()
    client.exists_async("/")
    thread = client._connection._connection_routine
    assert thread is not None
    with time_limit(4.0):
        client.stop()
    eventually(lambda: not thread.is_alive(), "its thread has ended")


def test_select_supports_ordinary_sockets() -> None:
    handler = Handler()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert handler.select([ours], [], [], 0) == ([], [], [])
        theirs.send(b"x")
        assert handler.select([ours], [], [], 10) == ([ours], [], [])
        assert handler.select([], [ours], [], 10) == ([], [ours], [])


def test_only_non_blocking_callbacks_run_inline() -> None:
    handler = Handler()
    handler.start()
    thread_ids: list[int] = []
    slow_called = threading.Event()

    @never_blocks
    def non_blocking(fails: bool) -> None:
        thread_ids.append(threading.get_ident())
        if fails:
            raise ValueError

    def slow() -> None:
        thread_ids.append(threading.get_ident())
        slow_called.set()

    try:
        handler.dispatch_callback(Callback("watch", non_blocking, (False,)))
        handler.dispatch_callback(Callback("watch", non_blocking, (True,)))  # the error is logged, not propagated
        assert thread_ids == [threading.get_ident()] * 2
        handler.dispatch_callback(Callback("watch", slow, ()))
        assert slow_called.wait(60)
        assert thread_ids[2] != threading.get_ident()
    finally:
        handler.stop()
    assert not may_block(Session._watch), "a response must not overtake an earlier watch event"
