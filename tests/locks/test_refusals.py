"""Tests for requests that ZooKeeper rejects because of throttling, quotas or missing permissions."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE, make_acl, make_digest_acl

import zkfence
from tests.tools.busy import BusyLink
from tests.tools.proxy import MULTI, Proxy
from tests.tools.waiting import eventually
from zkfence import AccessDenied, FencedLock, FencedSemaphore, ZooKeeperFailed
from zkfence._core import _queue
from zkfence._session import _driver
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes, break_connection, force_slow_path

RunInBackground = Callable[[Callable[[], Any]], Background]


def test_throttled_requests_are_retried(
    zkfence_ensemble: LocalEnsemble,
    other: FencedLock,
    zkfence_namespace: str,
    nodes: Nodes,
    in_background: RunInBackground,
) -> None:
    with (
        Proxy(zkfence_ensemble.nodes[0].address, BusyLink) as proxy,
        zkfence.connect(proxy.address, session_timeout=30.0) as client,
    ):
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        with lock.acquire(timeout=60) as first:
            assert [each.path for each in lock.contenders()] == [first.path]
        with other:
            waiting = in_background(lambda: lock.acquire(timeout=60))
            eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        with waiting.result() as second:
            assert second.token > first.token
            break_connection(client)
            other._session.client.delete(second.path)
            assert second.lost.wait(60), "the holder detects the deletion"
        with FencedSemaphore(client, "s", permits=2, namespace=zkfence_namespace).acquire(timeout=60):
            pass
        eventually(lambda: nodes.contenders("a") == nodes.contenders("s") == [], "all nodes are deleted")


def test_throttled_heartbeats_do_not_flood_server(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    granted = threading.Event()  # after a stall, the acquisition needs a transaction to confirm its lease

    class NoTransactions(BusyLink):
        def _should_throttle(self, opcode: int, body: bytes) -> bool:
            return opcode == MULTI and granted.is_set()

    with (
        Proxy(zkfence_ensemble.nodes[0].address, NoTransactions) as proxy,
        zkfence.connect(proxy.address, session_timeout=10.0) as client,
    ):
        grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire(timeout=60)
        granted.set()
        before = proxy.requests[MULTI]
        assert grant.lost.wait(60), "no heartbeat renews the lease"
        assert proxy.requests[MULTI] - before <= 150, "about 60 with backoff, and over 1,000 without"


@pytest.mark.slow
def test_release_succeeds_if_watermark_exceeds_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_queue, "_SHORT_QUEUE", 0)
    with LocalEnsemble(config={"enforceQuota": "true"}) as ensemble, zkfence.connect(ensemble.hosts) as client:
        lock = FencedLock(client, "a")
        lock.acquire().release()
        force_slow_path(lock)
        grant = lock.acquire()
        assert grant._holding.granted.attempt.watermark is not None
        quota = "/zookeeper/quota/zkfence"
        client.create(
            f"{quota}/zookeeper_limits", b"count=-1,bytes=-1=;byteHardLimit=1;countHardLimit=-1", makepath=True
        )
        client.create(f"{quota}/zookeeper_stats", b"count=9,bytes=999")
        grant.release()
        assert client.get_children(grant.path.rpartition("/")[0]) == []
        with pytest.raises(ZooKeeperFailed, match="quota"):
            lock.acquire()


def test_denied_release_is_retried_until_permitted(
    lock: FencedLock, other: FencedLock, other_zk: KazooClient, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_driver, "_REJECTION_RETRY_DELAY", 0.05)
    grant = lock.acquire()
    counter = grant.path.rpartition("/")[0]
    other_zk.set_acls(counter, [make_acl("world", "anyone", read=True, create=True, admin=True)])
    with pytest.raises(AccessDenied, match="DELETE"):
        grant.release()
    assert nodes.contenders("a") == [grant.path]
    other_zk.set_acls(counter, OPEN_ACL_UNSAFE)
    other.acquire(timeout=60).release()


def test_unreadable_node_does_not_hide_loss_of_other_lock(
    zk: zkfence.Client, other_zk: KazooClient, zkfence_namespace: str
) -> None:
    hidden, deleted = (FencedLock(zk, name, namespace=zkfence_namespace).acquire() for name in "ab")
    other_zk.set_acls(hidden.path, [make_acl("world", "anyone", admin=True)])
    break_connection(zk)
    other_zk.delete(deleted.path)
    assert deleted.lost.wait(60)
    hidden.check()
    other_zk.set_acls(hidden.path, OPEN_ACL_UNSAFE)
    hidden.release()


def test_unreadable_own_node_is_still_deleted(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str
) -> None:
    """A mistyped password in one worker's ``acl`` must not block the lock for all other workers."""
    lock.acquire().release()
    mistyped = FencedLock(zk, "a", namespace=zkfence_namespace, acl=[make_digest_acl("worker", "typo", all=True)])
    with pytest.raises(AccessDenied, match="READ"):
        mistyped.acquire(timeout=60)
    eventually(lambda: nodes.contenders("a") == [], "the waiter's node is deleted")


def test_denied_parent_creation_raises_access_denied(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace, acl=[make_acl("world", "anyone", read=True)])
    with pytest.raises(AccessDenied, match="CREATE"):
        FencedLock(zk, "a", namespace=f"{zkfence_namespace}/teams/reports").acquire(timeout=10)
