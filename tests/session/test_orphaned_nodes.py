"""Tests for removing ephemeral nodes that a ZooKeeper restore brings back for a live session."""

from __future__ import annotations

import threading

import pytest
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedSemaphore
from zkfence._session import _orphaned_nodes
from zkfence._session._session import Session
from zkfence.testing import LocalEnsemble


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
        done = threading.Event()
        Session.of(zk).run_in_background(done.set)
        assert done.wait(60)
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
        done = threading.Event()
        Session.of(zk).run_in_background(done.set)
        assert done.wait(60)
        zk.retry(zk.exists, "/")
        assert len(states) == 4
