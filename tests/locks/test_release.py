"""Tests for node cleanup: a deletion that cannot finish now is retried in the background without blocking."""

import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zkfence
from tests.tools.proxy import CREATE2, DELETE, Proxy, of
from tests.tools.waiting import eventually, time_limit
from zkfence import FencedLock, FencedReadLock, LockTimeout, NotConnected
from zkfence._locks import _grant
from zkfence._session import _driver, _lease, _orphaned_nodes
from zkfence._session._driver import leave_later
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes, break_connection

RunInBackground = Callable[[Callable[[], Any]], Background]
TIMEOUT = 3.0


@pytest.fixture
def proxy(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    with Proxy(zkfence_ensemble.nodes[0].address) as proxy:
        yield proxy
        proxy.heal()


@pytest.fixture
def session_timeout() -> float:
    """Return a timeout that outlasts stalls. Tests that wait for it to pass override it with `TIMEOUT`."""
    return 30.0


@pytest.fixture
def lock(proxy: Proxy, zkfence_namespace: str, session_timeout: float) -> Iterator[FencedLock]:
    """Yield a lock whose client connects through the proxy."""
    with zkfence.connect(proxy.address, session_timeout=session_timeout) as client:
        yield FencedLock(client, "a", namespace=zkfence_namespace)
        proxy.heal()


@pytest.mark.parametrize("is_applied", [True, False])
def test_disconnect_during_release_leaves_no_node(
    lock: FencedLock, proxy: Proxy, nodes: Nodes, is_applied: bool
) -> None:
    session_id = lock._session.client.client_id[0]
    grant = lock.acquire()
    fault = (proxy.lose_reply if is_applied else proxy.lose_request)(of(DELETE))
    grant.release()
    assert fault.done.is_set()
    with lock.acquire(timeout=60) as again:
        assert lock._session.client.client_id[0] == session_id, "the session did not expire"
        assert nodes.contenders("a") == [again.path]
        assert again.token > grant.token


@pytest.mark.slow
@pytest.mark.parametrize("session_timeout", [TIMEOUT])
def test_release_during_outage_times_out_and_continues_in_background(
    lock: FencedLock, proxy: Proxy, nodes: Nodes
) -> None:
    grant = lock.acquire()
    began = _lease.now()
    proxy.refuse()
    grant.release()
    assert _lease.now() - began > TIMEOUT * 0.9
    proxy.heal()
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token


def test_release_returns_during_outage_and_node_is_deleted_later(
    lock: FencedLock, proxy: Proxy, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Session expiry and the removal of orphaned nodes would also delete the node, so the test excludes both."""
    grant, client, leave = lock.acquire(), lock._session.client, _driver._leave
    session_id = client.client_id[0]
    _orphaned_nodes._unsupported.add(lock._session)
    proxy.refuse()
    eventually(lambda: not client.connected, "the client is disconnected")
    with monkeypatch.context() as patch:  # time out now, instead of when the session expires
        patch.setattr(_driver, "_leave", lambda session, attempts, _: leave(session, attempts, session.now()))
        grant.release()
    assert nodes.contenders("a") == [grant.path]

    proxy.heal()

    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")
    assert client.client_id[0] == session_id


def test_timeout_during_outage_defers_node_cleanup(
    lock: FencedLock, other: FencedLock, proxy: Proxy, nodes: Nodes, in_background: RunInBackground
) -> None:
    with other as grant:

        def expect_timeout() -> None:
            with time_limit(10), pytest.raises(LockTimeout):  # well below the session timeout
                lock.acquire(timeout=1.5)

        waiting = in_background(expect_timeout)
        eventually(lambda: waiting.done or len(nodes.contenders("a")) == 2, "the waiter is queued")
        proxy.hold_traffic()
        waiting.result()
        proxy.heal()
        eventually(lambda: nodes.contenders("a") == [grant.path], "the waiter's node is deleted")


def test_create_in_flight_at_timeout_is_cleaned_up(lock: FencedLock, proxy: Proxy, nodes: Nodes) -> None:
    lock.acquire().release()
    held = proxy.hold_reply(of(CREATE2))
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=1.5)  # long enough to send the request on a busy machine
    assert held.done.wait(60)
    assert len(nodes.contenders("a")) == 1, "the node was created"
    proxy.heal()
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


@pytest.mark.slow
@pytest.mark.parametrize("session_timeout", [TIMEOUT])
def test_background_cleanup_stops_at_session_expiry(
    lock: FencedLock, proxy: Proxy, nodes: Nodes,
    end_session: Callable[[zkfence.Client], None],
) -> None:  # fmt: skip
    lock.acquire().release()
    session = lock._session
    held = proxy.hold_reply(of(CREATE2))
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=1.5)  # long enough to send the request on a busy machine
    assert held.done.wait(60)
    proxy.refuse()
    eventually(lambda: nodes.contenders("a") == [], "the session expires")
    proxy.heal()
    with lock.acquire(timeout=60) as grant:
        eventually(lambda: not session.jobs._is_running, "the background cleanup stops")
        assert nodes.contenders("a") == [grant.path]


def test_cleanup_backlog_does_not_block_loss_detection_or_acquire(
    zk: zkfence.Client, other_zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str
) -> None:
    """After a reconnect, 150 deletions are pending while the node of a held lock is deleted externally."""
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
    eventually(lambda: nodes.contenders("r") == [], "all nodes are deleted")


def test_holder_check_has_priority_over_background_cleanup(
    zk: zkfence.Client, lock: FencedLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = lock._session
    order: list[str] = []
    busy, unblocked = threading.Event(), threading.Event()
    monkeypatch.setattr(lock._held, "_verify", lambda holdings: order.append("look"))

    def block() -> None:
        busy.set()
        unblocked.wait(60)

    grant = lock.acquire()
    session.run_in_background(block)
    assert busy.wait(60)
    session.run_in_background(lambda: order.append("leave"))
    zk.set(grant.path, b"changed")
    eventually(lambda: len(session.jobs._queue) == 2, "both tasks are queued")
    unblocked.set()
    eventually(lambda: len(order) == 2, "both tasks finish")
    assert order == ["look", "leave"]
    grant.release()


def test_failing_background_task_does_not_stop_others(lock: FencedLock, caplog: pytest.LogCaptureFixture) -> None:
    done = threading.Event()
    lock._session.run_in_background(lambda: 1 / 0)  # type: ignore[arg-type, return-value]
    lock._session.run_in_background(done.set)
    assert done.wait(60)
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("use", ["acquire", "try_acquire", "contenders", "holder"])
def test_unstarted_client_raises_not_connected(zkfence_namespace: str, use: str) -> None:
    lock = FencedLock(zkfence.Client("127.0.0.1:9"), "a", namespace=zkfence_namespace)
    with pytest.raises(NotConnected, match="start"):
        getattr(lock, use)()


def test_release_on_closed_client_returns_immediately(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes
) -> None:
    client = connect()
    grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
    client.stop()
    began = _lease.now()
    grant.release()
    assert _lease.now() - began < 20, "release returns before the session timeout"
    assert grant.lost.is_set()
    eventually(lambda: nodes.contenders("a") == [], "the node is removed with the session")
