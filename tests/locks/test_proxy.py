"""Tests for the fault-injecting TCP proxy that other tests use."""

from collections.abc import Iterator

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss

import zkfence
from tests.tools.proxy import CREATE, GET_DATA, Proxy, of
from tests.tools.waiting import eventually
from zkfence.testing import LocalEnsemble


@pytest.fixture
def proxy(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    with Proxy(zkfence_ensemble.nodes[0].address) as proxy:
        yield proxy


@pytest.fixture
def proxied_zk(proxy: Proxy) -> Iterator[zkfence.Client]:
    with zkfence.connect(proxy.address) as client:
        yield client
        proxy.heal()


def test_request_is_applied_when_reply_is_lost(
    proxy: Proxy, proxied_zk: KazooClient, zk: KazooClient, zkfence_namespace: str
) -> None:
    then: list[object] = []
    fault = proxy.lose_reply(of(CREATE, naming=zkfence_namespace), then=lambda: then.append(1))
    with pytest.raises(ConnectionLoss):
        proxied_zk.create(zkfence_namespace)
    assert fault.done.is_set()
    assert then == [1]
    assert zk.exists(zkfence_namespace)
    proxied_zk.retry(proxied_zk.create, f"{zkfence_namespace}/once")  # each fault triggers only once


def test_lost_request_is_not_applied(
    proxy: Proxy, proxied_zk: KazooClient, zk: KazooClient, zkfence_namespace: str
) -> None:
    fault = proxy.lose_request(of(CREATE, naming=zkfence_namespace))
    proxied_zk.get("/")  # does not match the fault
    assert not fault.done.is_set()
    with pytest.raises(ConnectionLoss):
        proxied_zk.create(zkfence_namespace)
    assert fault.done.is_set()
    assert zk.exists(zkfence_namespace) is None


def test_held_reply_delays_subsequent_replies(
    proxy: Proxy, proxied_zk: KazooClient, zk: KazooClient, zkfence_namespace: str
) -> None:
    fault = proxy.hold_reply(of(CREATE))
    created, read = proxied_zk.create_async(zkfence_namespace), proxied_zk.get_async("/")
    assert fault.done.wait(60)
    assert zk.exists(zkfence_namespace)
    assert not created.ready()
    assert not read.ready()
    proxy.heal()
    assert created.get(timeout=60) == zkfence_namespace
    read.get(timeout=60)


def test_held_requests_are_delivered_after_heal(
    proxy: Proxy, proxied_zk: KazooClient, zk: KazooClient, zkfence_namespace: str
) -> None:
    proxy.hold_traffic()
    created = proxied_zk.create_async(zkfence_namespace)
    eventually(lambda: proxy.requests[CREATE] == 1, "the request reaches the proxy")
    assert zk.exists(zkfence_namespace) is None
    assert not created.ready()
    proxy.heal()
    assert created.get(timeout=60) == zkfence_namespace


def test_refused_client_reconnects_after_heal(proxy: Proxy, proxied_zk: KazooClient) -> None:
    session = proxied_zk.client_id
    proxy.refuse()
    eventually(lambda: not proxied_zk.connected, "the client is disconnected")
    proxy.heal()
    eventually(lambda: proxied_zk.connected, "the client reconnects")
    assert proxied_zk.client_id == session
    proxy.cut()
    eventually(lambda: proxied_zk.connected, "the client reconnects again")


def test_requests_and_bytes_are_counted(proxy: Proxy, proxied_zk: KazooClient) -> None:
    requests, received = proxy.requests[GET_DATA], proxy.bytes_to_client
    sent = proxy.bytes_to_server
    proxied_zk.get("/")
    assert proxy.requests[GET_DATA] == requests + 1
    assert proxy.bytes_to_server >= sent + 4 + 8 + 6  # frame, header, path and watch
    assert proxy.bytes_to_client >= received + 4 + 16 + 4 + 68  # frame, header, data and stat
