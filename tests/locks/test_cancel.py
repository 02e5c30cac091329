"""Tests for `cancel()`, which aborts an acquisition from another thread or a signal handler."""

import os
import signal
from collections.abc import Callable
from typing import Any

import pytest

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedSemaphore, LockCancelled
from zkfence.testing import LocalEnsemble

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]


def test_cancel_affects_only_waiters_of_same_lock_object(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    with lock as grant:
        cancelled = [in_background(other.acquire) for _ in range(3)]
        waiting = in_background(FencedLock(other._session.client, "a", namespace=other._layout.namespace).acquire)
        eventually(lambda: len(nodes.contenders("a")) == 5, "all waiters are queued")
        lock.cancel()
        other.cancel()
        for each in cancelled:
            with pytest.raises(LockCancelled, match="'a'"):
                each.result()
        eventually(lambda: len(nodes.contenders("a")) == 2, "the cancelled nodes are deleted")
        grant.check()
    waiting.result().release()
    other.cancel()
    other.acquire(timeout=60).release()


def test_cancel_aborts_wait_for_permit(
    zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes, in_background: RunInBackground
) -> None:
    semaphore = FencedSemaphore(zk, "s", permits=1, namespace=zkfence_namespace)
    with semaphore:
        waiting = in_background(semaphore.acquire)
        eventually(lambda: len(nodes.contenders("s")) == 2, "the waiter is queued")
        semaphore.cancel()
        with pytest.raises(LockCancelled):
            waiting.result()
        eventually(lambda: len(nodes.contenders("s")) == 1, "the waiter's node is deleted")


def test_cancel_aborts_wait_for_connection(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    with Proxy(zkfence_ensemble.nodes[0].address) as proxy, zkfence.connect(proxy.address) as client:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        proxy.refuse()
        eventually(lambda: not lock._session.ready, "the client is disconnected")
        waiting = in_background(lock.acquire)

        def is_cancelled() -> bool:
            lock.cancel()  # repeat, because acquire() may not have started yet
            return waiting.done

        eventually(is_cancelled, "the acquisition is cancelled")
        with pytest.raises(LockCancelled):
            waiting.result()


def test_cancel_from_signal_handler(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    def send_when_it_waits() -> None:
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        os.kill(os.getpid(), signal.SIGUSR1)

    former = signal.signal(signal.SIGUSR1, lambda *_: other.cancel())
    try:
        with lock:
            in_background(send_when_it_waits)
            with pytest.raises(LockCancelled):
                other.acquire()
    finally:
        signal.signal(signal.SIGUSR1, former)
