"""Tests for removing ephemeral nodes that a ZooKeeper restore brings back, or that a stalled server creates late."""

import threading

import pytest
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from tests.tools.proxy import CREATE2, Proxy, of
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedSemaphore
from zkfence._session import _held_locks, _orphaned_nodes, _session
from zkfence._session._session import Session
from zkfence.testing import LocalEnsemble

GET_EPHEMERALS = 103


def finish_background_jobs(zk):
    done = threading.Event()
    Session.of(zk).run_in_background(done.set)
    assert done.wait(TIMEOUT)


def test_reconnect_removes_only_orphaned_lock_nodes_of_own_session(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    with zkfence.connect(zkfence_ensemble.hosts, session_timeout=30.0) as zk:
        lock = FencedLock(zk, "a", namespace=zkfence_namespace)
        semaphore = FencedSemaphore(zk, "b", permits=2, namespace=zkfence_namespace)
        held, slot = lock.acquire(), semaphore.acquire()
        waiting = threading.Thread(target=lambda: lock.acquire(timeout=60).release())
        waiting.start()
        eventually(lambda: len(lock.contenders()) == 2, "the waiter is queued")
        data, _ = zk.get(held.path)
        counter = held.path.rpartition("/")[0]
        for name in ("x-", "other-"):  # an untracked contender and an unrelated node
            zk.create(f"{counter}/{name}", data.replace(b'"guid":"', b'"guid":"0'), ephemeral=True, sequence=True)
        before = set(zk.get_children(counter))
        zk._call(_CONNECTION_DROP, None)
        eventually(lambda: zk.connected and len(zk.retry(zk.get_children, counter)) < 4, "one node is removed")
        finish_background_jobs(zk)
        assert before - set(zk.get_children(counter)) == {"x-0000000002"}
        held.check()
        slot.check()
        held.release()
        waiting.join()
        slot.release()


def test_unsupported_get_ephemerals_is_not_retried(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server responds to an unknown opcode with an error and closes the connection."""
    monkeypatch.setattr(_orphaned_nodes._GetEphemerals, "type", 120)
    with (
        zkfence.connect(zkfence_ensemble.hosts, session_timeout=30.0) as zk,
        FencedLock(zk, "a", namespace=zkfence_namespace),
    ):
        states: list[str] = []
        zk.add_listener(states.append)
        zk._call(_CONNECTION_DROP, None)
        eventually(lambda: len(states) >= 4, "the client reconnects twice")
        finish_background_jobs(zk)
        zk.retry(zk.exists, "/")
        assert len(states) == 4


@pytest.fixture
def proxy(zkfence_ensemble):
    with Proxy(zkfence_ensemble.hosts) as proxy:
        yield proxy


@pytest.fixture
def lock(proxy, zkfence_namespace, monkeypatch):
    """A lock whose idle heartbeat exits after two seconds, although the server keeps the session for 30."""
    monkeypatch.setattr(_session, "session_timeout_of", lambda *_: (2.0, True))
    with zkfence.connect(proxy.address, session_timeout=30.0) as zk:
        lock = FencedLock(zk, "a", namespace=zkfence_namespace)
        lock.acquire().release()
        yield lock


def use_and_lose_first_create(lock, proxy):
    """Acquire and release the lock. Return a function that sends the lost create, as a stalled server can."""
    zk, fault = lock._session.client, proxy.lose_request(of(CREATE2))
    with lock as grant:
        prefix, (data, _) = grant.path.rstrip("0123456789"), zk.get(grant.path)
    assert fault.done.is_set()
    finish_background_jobs(zk)
    return lambda: zk.create(prefix, data, ephemeral=True, sequence=True)


@pytest.mark.slow
def test_create_that_arrives_after_the_release_does_not_block_the_lock(lock, proxy, zkfence_zk, zkfence_namespace):
    create_late = use_and_lose_first_create(lock, proxy)
    create_late()
    FencedLock(zkfence_zk, "a", namespace=zkfence_namespace).acquire(timeout=TIMEOUT).release()


@pytest.mark.slow
def test_searches_for_late_nodes_spare_held_locks_and_end(lock, proxy, monkeypatch):
    monkeypatch.setattr(_held_locks, "_SEARCH_DELAYS", (0.5, 1.0))
    session = lock._session
    proxy.lose_request(of(CREATE2))
    with lock as grant:
        eventually(lambda: not session.held_locks.awaits_late_nodes, "the last search has begun")
        eventually(lambda: proxy.requests[GET_EPHEMERALS] >= 2, "the client has searched again")
        finish_background_jobs(session.client)
        assert session.client.exists(grant.path)
    eventually(lambda: not session._heartbeat._is_running, "the heartbeat exits")
    assert proxy.requests[GET_EPHEMERALS] <= 3


@pytest.mark.slow
def test_reconnect_without_an_acquisition_in_progress_searches_once(lock, proxy):
    with lock:
        proxy.cut()
        eventually(lambda: proxy.requests[GET_EPHEMERALS], "the client has searched")
        finish_background_jobs(lock._session.client)
        assert not lock._session.held_locks.awaits_late_nodes


@pytest.mark.slow
def test_stopping_the_client_ends_the_searches_for_late_nodes(lock, proxy):
    use_and_lose_first_create(lock, proxy)
    assert lock._session.held_locks.awaits_late_nodes
    lock._session.client.stop()
    assert not lock._session.held_locks.awaits_late_nodes
    eventually(lambda: not lock._session._heartbeat._is_running, "the heartbeat exits")
