"""Leaving: what cannot be removed now is removed later, in the background, and holds up nobody."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zkfence
from tests.tools.proxy import CREATE2, DELETE, Proxy, of
from tests.tools.waiting import eventually, quickly
from zkfence import FencedLock, FencedReadLock, LockTimeout, NotConnected
from zkfence._locks import _grant
from zkfence._session import _lease
from zkfence._session._driver import leave_later
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes, break_connection

Start = Callable[[Callable[[], Any]], Background]
TIMEOUT = 3.0


@pytest.fixture
def proxy(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    with Proxy(zkfence_ensemble.nodes[0].address) as proxy:
        yield proxy
        proxy.heal()


@pytest.fixture
def lock(proxy: Proxy, zkfence_namespace: str) -> Iterator[FencedLock]:
    """Behind the proxy."""
    with zkfence.connect(proxy.address, session_timeout=TIMEOUT) as client:
        yield FencedLock(client, "a", namespace=zkfence_namespace)
        proxy.heal()


@pytest.mark.parametrize("is_applied", [True, False])
def test_a_connection_that_breaks_at_the_release_leaves_nothing_and_the_next_acquire_is_quick(
    lock: FencedLock, proxy: Proxy, nodes: Nodes, is_applied: bool
) -> None:
    session_id = lock._session.client.client_id[0]
    grant = lock.acquire()
    strike = (proxy.lose_reply if is_applied else proxy.lose_request)(of(DELETE))
    grant.release()
    assert strike.done.is_set()
    with lock.acquire(timeout=60) as again:
        assert lock._session.client.client_id[0] == session_id, "it has not waited for the end of the session"
        assert nodes.contenders("a") == [again.path]
        assert again.token > grant.token


def test_a_release_in_an_outage_ends_with_the_session_timeout_and_goes_on_behind_it(
    lock: FencedLock, proxy: Proxy, nodes: Nodes
) -> None:
    grant = lock.acquire()
    proxy.refuse()
    began = _lease.now()
    grant.release()
    assert _lease.now() - began > TIMEOUT * 0.9
    proxy.heal()
    eventually(lambda: nodes.contenders("a") == [], "the node is gone")
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token


def test_a_waiter_that_gives_up_in_an_outage_is_not_held_up_and_leaves_later(
    lock: FencedLock, other: FencedLock, proxy: Proxy, nodes: Nodes, in_background: Start
) -> None:
    with other as grant:

        def wait_in_vain() -> None:
            with pytest.raises(LockTimeout), quickly(TIMEOUT - 0.5):
                lock.acquire(timeout=1.5)

        waiting = in_background(wait_in_vain)
        eventually(lambda: waiting.done or len(nodes.contenders("a")) == 2, "it stands in line")
        proxy.go_deaf()
        waiting.result()
        proxy.heal()
        eventually(lambda: nodes.contenders("a") == [grant.path], "its node goes")


def test_a_create_in_flight_when_the_time_is_up_leaves_later(lock: FencedLock, proxy: Proxy, nodes: Nodes) -> None:
    lock.acquire().release()
    held = proxy.hold_reply(of(CREATE2))
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=1.5)  # a busy machine needs some of it for the request
    assert held.done.wait(60)
    assert len(nodes.contenders("a")) == 1, "nobody here knows of it yet"
    proxy.heal()
    eventually(lambda: nodes.contenders("a") == [], "it goes all the same")


def test_what_has_to_go_in_the_background_ends_with_the_session(
    lock: FencedLock, proxy: Proxy, nodes: Nodes,
    end_session: Callable[[zkfence.Client], None],
) -> None:  # fmt: skip
    lock.acquire().release()
    session = lock._session
    held = proxy.hold_reply(of(CREATE2))
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=1.5)  # a busy machine needs some of it for the request
    assert held.done.wait(60)
    proxy.refuse()
    eventually(lambda: nodes.contenders("a") == [], "the session is over")
    proxy.heal()
    with lock.acquire(timeout=60) as grant:
        eventually(lambda: not session._errands_running, "nothing is left to do")
        assert nodes.contenders("a") == [grant.path]


def test_many_leavings_hold_up_neither_a_loss_nor_an_acquisition(
    zk: zkfence.Client, other_zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str
) -> None:
    """150 nodes have to go when the connection is back, and one that is held has gone meanwhile."""
    lock = FencedLock(zk, "a", namespace=zkfence_namespace)
    readers = FencedReadLock(zk, "r", namespace=zkfence_namespace)
    grants = [readers.try_acquire() for _ in range(150)]
    grant = lock.acquire()
    gone = threading.Event()
    zk.add_listener(lambda state: gone.set())
    break_connection(zk)
    assert gone.wait(60)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_grant, "leave_now", leave_later)
        for each in grants:
            assert each
            each.release()
    other_zk.delete(grant.path)
    assert grant.lost.wait(60)
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token
    eventually(lambda: nodes.contenders("r") == [], "all have gone")


def test_a_look_after_a_holder_comes_before_everything_that_waits_in_the_background(
    zk: zkfence.Client, lock: FencedLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = lock._session
    order: list[str] = []
    busy, go = threading.Event(), threading.Event()
    monkeypatch.setattr(lock._held, "_verify", lambda holdings: order.append("look"))

    def take_long() -> None:
        busy.set()
        go.wait(60)

    grant = lock.acquire()
    session.run_errand(take_long)
    assert busy.wait(60)
    session.run_errand(lambda: order.append("leave"))
    zk.set(grant.path, b"changed")
    eventually(lambda: len(session._errands) == 2, "both wait")
    go.set()
    eventually(lambda: len(order) == 2, "both are done")
    assert order == ["look", "leave"]
    grant.release()


def test_an_errand_that_fails_does_not_stop_the_others(lock: FencedLock, caplog: pytest.LogCaptureFixture) -> None:
    done = threading.Event()
    lock._session.run_errand(lambda: 1 / 0)  # type: ignore[arg-type, return-value]
    lock._session.run_errand(done.set)
    assert done.wait(60)
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("use", ["acquire", "try_acquire", "contenders", "holder"])
def test_a_client_that_is_not_started_is_told_of_at_once(zkfence_namespace: str, use: str) -> None:
    lock = FencedLock(zkfence.Client("127.0.0.1:9"), "a", namespace=zkfence_namespace)
    with pytest.raises(NotConnected, match="start"):
        getattr(lock, use)()


def test_a_release_on_a_closed_client_ends_at_once(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes
) -> None:
    client = connect()
    grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
    client.stop()
    began = _lease.now()
    grant.release()
    assert _lease.now() - began < 20, "long before the session would end"
    assert grant.lost.is_set()
    eventually(lambda: nodes.contenders("a") == [], "the session took its node")
