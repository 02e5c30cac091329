"""Tests for the order and timeouts of connection attempts when servers are down or hung."""

import contextlib
import socket
import threading
from collections.abc import Callable

import pytest
from kazoo.exceptions import ConnectionDropped
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.waiting import eventually
from zkfence._client import _server_search
from zkfence._client._connection import PingTimer
from zkfence.testing import LocalEnsemble


@pytest.fixture
def short_attempt_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the per-server connection timeout for the first pass through the server list."""
    monkeypatch.setattr(_server_search, "_INITIAL_TIMEOUT", 0.3)


@pytest.mark.parametrize("named", ["each by its own name", "all by one name"])
def test_session_survives_reconnect_when_some_servers_are_unresponsive(
    zkfence_ensemble: LocalEnsemble,
    connect: Callable[..., zkfence.Client],
    blackhole: str,
    hung_server: str,
    named: str,
    short_attempt_timeout: None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    hosts = f"{blackhole},{hung_server},{zkfence_ensemble.hosts}"
    if named == "all by one name":
        addresses = [(ip, int(port)) for ip, _, port in (each.partition(":") for each in hosts.split(","))]
        real_getaddrinfo, hosts = socket.getaddrinfo, "zk.example"

        def fake_getaddrinfo(host: str, *how: object, **more: object) -> object:
            if host != "zk.example":
                return real_getaddrinfo(host, *how, **more)  # type: ignore[arg-type]
            return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in addresses]

        monkeypatch.setattr(socket, "getaddrinfo", fake_getaddrinfo)
    client = connect(hosts, session_timeout=30.0, randomize_hosts=False)
    session, states = client.client_id, list[str]()
    client.add_listener(states.append)
    client._call(_CONNECTION_DROP, None)
    eventually(lambda: states == ["SUSPENDED", "CONNECTED"], "connected again")
    assert client.client_id == session


@pytest.mark.slow
def test_hung_server_does_not_consume_connect_timeout(
    zkfence_ensemble: LocalEnsemble,
    connect: Callable[..., zkfence.Client],
    hung_server: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_server_search, "_INITIAL_TIMEOUT", 60.0)
    hosts = f"{hung_server},{zkfence_ensemble.hosts}"
    assert connect(hosts, session_timeout=60.0, connect_timeout=8.0, randomize_hosts=False).connected


def test_reconnect_follows_changed_dns_address(
    zkfence_ensemble: LocalEnsemble, connect: Callable[..., zkfence.Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    real_getaddrinfo, states = socket.getaddrinfo, list[str]()
    with Proxy(zkfence_ensemble.hosts) as before:
        address = before.address

        def fake_getaddrinfo(host: str, port: int, *how: object, **more: object) -> object:
            if host == "zk.example":
                host, _, port = address.partition(":")
            return real_getaddrinfo(host, port, *how, **more)

        monkeypatch.setattr(socket, "getaddrinfo", fake_getaddrinfo)
        client = connect("zk.example", session_timeout=30.0)
        session = client.client_id
        client.add_listener(states.append)
        address = zkfence_ensemble.hosts
    eventually(lambda: "CONNECTED" in states, "connected again")
    assert client.client_id == session


@pytest.mark.parametrize("hung", ["own.example", "unknown.example"])
def test_reconnect_does_not_wait_for_hung_dns_lookup(
    zkfence_ensemble: LocalEnsemble, connect: Callable[..., zkfence.Client], monkeypatch: pytest.MonkeyPatch, hung: str
) -> None:
    real_getaddrinfo, states, waiting = socket.getaddrinfo, list[str](), list[str]()
    is_broken, is_repaired = threading.Event(), threading.Event()

    def fake_getaddrinfo(host: str, *how: object, **more: object) -> object:
        if host == hung and is_broken.is_set():
            waiting.append(host)
            is_repaired.wait()
        if host == "unknown.example":
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real_getaddrinfo("127.0.0.1", *how, **more)

    monkeypatch.setattr(socket, "getaddrinfo", fake_getaddrinfo)
    port = zkfence_ensemble.hosts.rpartition(":")[2]
    hosts = ",".join(f"{name}.example:{port}" for name in ("own", "unknown"))
    client = connect(hosts, session_timeout=30.0)
    session = client.client_id
    client.add_listener(states.append)
    is_broken.set()
    try:
        for drops in (1, 2):
            client._call(_CONNECTION_DROP, None)
            eventually(lambda drops=drops: states.count("CONNECTED") == drops, "connected again")
        eventually(lambda: waiting == [hung], "only one lookup of the name is pending")
    finally:
        is_repaired.set()
    assert client.client_id == session


def test_failed_server_is_tried_last() -> None:
    with contextlib.ExitStack() as stack:
        bound = [stack.enter_context(socket.socket()) for _ in range(3)]  # not listening, so connections are refused
        for each in bound:
            each.bind(("127.0.0.1", 0))
        client = zkfence.Client(",".join(f"127.0.0.1:{each.getsockname()[1]}" for each in bound))
        connection = client._connection
        for place in [*connection._expand_client_hosts()] * 3:
            with contextlib.suppress(ConnectionDropped):
                connection._connect(*place)
            assert connection._expand_client_hosts()[-1] == place
    assert connection._base_timeout <= _server_search._INITIAL_TIMEOUT, (
        "a server that refuses, and starts, may hang after that"
    )


def test_leave_server_does_nothing_on_closed_client() -> None:
    client = zkfence.Client("127.0.0.1:1,127.0.0.2:1")
    client._connection.has_multiple_servers = True
    client.leave_server()
    assert not client._queue


@pytest.mark.slow
def test_grant_survives_hung_server(
    zkfence_ensemble: LocalEnsemble,
    connect: Callable[..., zkfence.Client],
    zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Disable the ping timeout, because it can fire too late to prevent the lease from expiring.
    monkeypatch.setattr(PingTimer, "timed_out", lambda *_: False)
    with Proxy(zkfence_ensemble.hosts) as mine:
        hosts = f"{mine.address},{zkfence_ensemble.hosts}"
        client = connect(hosts, session_timeout=8.0, randomize_hosts=False)
        with zkfence.FencedLock(client, "a", namespace=zkfence_namespace) as grant:
            states: list[str] = []
            client.add_listener(states.append)
            mine.hold_traffic()
            eventually(lambda: "CONNECTED" in states, "connected again")
            eventually(lambda: grant.remaining() > 4 or grant.lost.is_set(), "the new server responds")
            grant.check()


def test_connection_attempt_timeout_is_shorter_while_lock_is_held(
    zkfence_ensemble, connect, hung_server, zkfence_namespace, monkeypatch
):
    client = connect(f"{zkfence_ensemble.hosts},{hung_server}", session_timeout=12.0, randomize_hosts=False)
    allowed, expect = [], client.handler.expect
    monkeypatch.setattr(client.handler, "expect", lambda *attempt: (allowed.append(attempt[-1]), expect(*attempt)))
    monkeypatch.setattr(_server_search, "_HANDSHAKE_FACTOR", 0)  # ignore handshake time, which a busy machine inflates
    assert client._connection._attempt_timeout() == 3.0
    with zkfence.FencedLock(client, "a", namespace=zkfence_namespace):
        client.leave_server()
        eventually(lambda: len(allowed) >= 2, "both servers are tried")
    assert allowed[:2] == [1.0, 1.0]


@pytest.mark.parametrize(("handshake", "silent", "allowed"), [(0.5, 0, 1.5), (0.0, 2, 2.0), (9.0, 0, 3.0)])
def test_attempt_timeout_grows_for_slow_links_and_servers(handshake, silent, allowed):
    connection = zkfence.Client("127.0.0.1:1,127.0.0.1:2", 12.0)._connection
    connection._timed_out = set(connection._expand_client_hosts()[:silent])
    connection._handshake, connection.is_holding = handshake, lambda: True
    assert connection._attempt_timeout() == allowed
