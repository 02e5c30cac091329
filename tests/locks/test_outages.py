"""Tests for ZooKeeper outages: timeouts are honored, and clients recover afterwards."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.events import capture_events
from tests.tools.waiting import eventually
from zkfence import FencedLock, NoAnswer, NotConnected, ZooKeeperFailed
from zkfence._session._holder_lookup import HolderLookup
from zkfence.events import GaveUp
from zkfence.testing import LocalEnsemble

from .conftest import Background

pytestmark = pytest.mark.slow

RunInBackground = Callable[[Callable[[], Any]], Background]


@pytest.fixture
def ensemble() -> Iterator[LocalEnsemble]:
    """Start a dedicated server that the test may kill."""
    with LocalEnsemble(nodes=1) as ensemble:
        yield ensemble


def contenders(client: zkfence.Client, namespace: str) -> list[str]:
    return client.get_children(f"{namespace}/locks/a/1")


def test_acquire_times_out_during_outage_and_leaves_no_node(ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    """The number of attempts exceeds what kazoo can queue without blocking."""
    with zkfence.connect(ensemble.hosts, session_timeout=30.0) as client:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        inquiry = HolderLookup(lock._session, lock._layout, "a")
        lock.acquire().release()
        ensemble.nodes[0].kill()
        eventually(lambda: not client.connected, "the client is disconnected")
        assert isinstance(inquiry.timed_out(1.0, "guid"), NoAnswer), "earlier responses do not hide the outage"
        with capture_events() as received, pytest.raises(NoAnswer):
            lock.acquire(timeout=0.02)
        assert [each.error for each in received if isinstance(each, GaveUp)] == [NoAnswer], (
            "listeners get the same error"
        )

        def attempt(_: int) -> float:
            started = time.monotonic()
            with pytest.raises(NoAnswer):
                lock.acquire(timeout=0.02)
            return time.monotonic() - started

        with ThreadPoolExecutor(8) as threads:
            late = max(threads.map(attempt, range(400)))
        assert late < 5.0
        ensemble.nodes[0].restart()
        ensemble.wait_for_quorum()
        with zkfence.connect(ensemble.hosts) as another:
            FencedLock(another, "a", namespace=zkfence_namespace).acquire(timeout=60).release()
            eventually(lambda: contenders(another, zkfence_namespace) == [], "no node is left")
        lock.acquire(timeout=60).release()


def test_waiters_are_served_after_server_restart(
    ensemble: LocalEnsemble, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    with zkfence.connect(ensemble.hosts, session_timeout=30.0) as client:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        tokens: list[zkfence.Token] = []

        def take_a_turn() -> None:
            with lock.acquire(timeout=60) as grant:
                tokens.append(grant.token)

        grant = lock.acquire()
        waiting = [in_background(take_a_turn) for _ in range(20)]
        eventually(lambda: len(contenders(client, zkfence_namespace)) == 21, "all waiters are queued")
        ensemble.nodes[0].kill()
        ensemble.nodes[0].restart()
        ensemble.wait_for_quorum()
        grant.release()
        for each in waiting:
            each.result()
        assert tokens == sorted(set(tokens))
        assert len(tokens) == 20
        assert contenders(client, zkfence_namespace) == []


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_skipped_response_is_fatal_for_plain_kazoo_client(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = KazooClient(zkfence_ensemble.hosts)
    client.start()
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    lock.acquire().release()
    read = client._connection._read_header

    def read_next(timeout: float) -> tuple[Any, bytes, int]:
        header, data, offset = read(timeout)
        return header._replace(xid=header.xid + 1), data, offset

    with monkeypatch.context() as patch:
        patch.setattr(client._connection, "_read_header", read_next)
        with pytest.raises(ZooKeeperFailed, match="create a new one"):
            lock.acquire(timeout=60)
    with pytest.raises(NotConnected):
        lock.acquire(timeout=60)
    client.stop()
    client.close()
