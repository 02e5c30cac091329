"""Checks for test_gevent, run in one process as ``greenlets.py HOSTS NAMESPACE PATCHED``.

If PATCHED is ``1``, gevent monkey-patches the standard library. Prints one line of JSON that maps each check to its
traceback, or to ``""`` if it passed.
"""

import sys

if __name__ == "__main__" and sys.argv[3] == "1":
    from gevent import monkey

    monkey.patch_all()

import json
import traceback
from collections.abc import Callable

import gevent
import gevent.event
from kazoo.client import KazooClient
from kazoo.handlers.gevent import SequentialGeventHandler

from zkfence import (
    FencedLock,
    FencedReadLock,
    FencedSemaphore,
    Grant,
    LockCancelled,
    LockLost,
    LockTimeout,
    WouldDeadlock,
)
from zkfence._session import _lease
from zkfence._session._session import Session

TIMEOUT = 4.0  # seconds; tolerates heartbeats that are up to 2 s late on a busy machine


class Steps:
    def __init__(self, hosts: str, namespace: str) -> None:
        self._hosts = hosts
        self._namespace = namespace
        self._zk = self._client()
        self._other = self._client()

    def _client(self) -> KazooClient:
        client = KazooClient(self._hosts, timeout=TIMEOUT, handler=SequentialGeventHandler())
        client.start()
        return client

    def _lock(self, name: str, client: KazooClient | None = None) -> FencedLock:
        return FencedLock(client or self._zk, name, namespace=self._namespace)

    def mutual_exclusion_with_increasing_tokens(self) -> None:
        held: list[int] = []
        inside: list[object] = []

        def contend(client: KazooClient) -> None:
            lock = self._lock("contended", client)
            for _ in range(5):
                with lock.acquire(timeout=60) as grant:
                    inside.append(grant)
                    assert len(inside) == 1
                    held.append(grant.token)
                    gevent.sleep(0.002)  # long enough for another greenlet's response to arrive
                    inside.remove(grant)

        gevent.joinall([gevent.spawn(contend, each) for each in (self._zk, self._other) * 4], raise_error=True)
        assert held == sorted(set(held))
        assert len(held) == 40

    def other_greenlets_run_while_one_waits(self) -> None:
        with self._lock("waited") as grant:
            waiting = gevent.spawn(lambda: self._lock("waited").acquire(timeout=60).release())
            gevent.sleep(0.1)
            assert not waiting.ready()
            grant.check()
        waiting.get(timeout=60)

    def acquire_times_out(self) -> None:
        with self._lock("timed"):
            began = _lease.now()
            waiting = gevent.spawn(lambda: self._lock("timed").acquire(timeout=0.2))
            waiting.join(timeout=50)
            assert isinstance(waiting.exception, LockTimeout)
            assert _lease.now() - began < 20
            assert gevent.spawn(lambda: self._lock("timed").try_acquire()).get(timeout=60) is None

    def cancel_from_other_greenlet(self) -> None:
        with self._lock("cancelled"):
            lock = self._lock("cancelled")
            waiting = gevent.spawn(lock.acquire)
            with gevent.Timeout(50):
                while len(lock.contenders()) < 2:
                    gevent.sleep(0.01)
            lock.cancel()
            waiting.join(timeout=50)
            assert isinstance(waiting.exception, LockCancelled)

    def self_deadlock_is_detected_per_greenlet(self) -> None:
        lock = self._lock("own")
        with lock:
            try:
                lock.acquire(timeout=60)
            except WouldDeadlock:
                pass
            else:
                raise AssertionError("it waits for itself")
            other = gevent.spawn(lambda: lock.acquire(timeout=0.05))
            other.join()
            assert isinstance(other.exception, LockTimeout)

    def readers_and_permits_are_shared(self) -> None:
        readers = FencedReadLock(self._zk, "read", namespace=self._namespace)
        permits = FencedSemaphore(self._zk, "permits", permits=2, namespace=self._namespace)
        for lock in (readers, permits):
            grants = [gevent.spawn(lock.acquire, timeout=20).get() for _ in range(2)]
            for grant in grants:
                grant.release()

    def loss_sets_gevent_event(self) -> None:
        notified: list[Grant] = []
        grant = self._lock("lost").acquire()
        assert isinstance(grant.lost, gevent.event.Event)

        def on_lost(grant: Grant) -> None:
            try:
                grant.check()
            except LockLost:
                grant.release()
            with self._lock("lost").acquire(timeout=60):
                notified.append(grant)

        grant.on_lost(on_lost)
        self._other.delete(grant.path)
        assert grant.lost.wait(60)
        with gevent.Timeout(50):
            while not notified:
                gevent.sleep(0.01)

    def hung_holder_gives_way(self) -> None:
        with FencedLock(self._zk, "hung", namespace=self._namespace, max_hold=0.05) as grant:
            lost = grant.lost
            with self._lock("hung", self._other).acquire(timeout=50):
                assert lost.is_set()

    def heartbeat_runs_in_greenlet(self) -> None:
        session = Session.of(self._zk)
        with self._lock("long") as grant:
            deadline = _lease.now() + grant.remaining()
            while _lease.now() + grant.remaining() < deadline + TIMEOUT / 2:
                gevent.sleep(0.02)
                grant.check()
            assert session._heartbeat._is_running
        with gevent.Timeout(50):
            while not session._heartbeat._is_idle:
                gevent.sleep(0.02)

    def killed_greenlet_leaves_no_node(self) -> None:
        with self._lock("killed") as grant:
            waiting = gevent.spawn(self._lock("killed").acquire)
            with gevent.Timeout(50):
                while len(self._lock("killed").contenders()) < 2:
                    gevent.sleep(0.01)
            waiting.kill()
            with gevent.Timeout(50):
                while len(self._lock("killed").contenders()) > 1:
                    gevent.sleep(0.01)
            grant.check()

    def closed_client_loses_grants(self) -> None:
        client = self._client()
        grant = self._lock("closed", client).acquire()
        lost = grant.lost
        client.stop()
        client.close()
        assert lost.wait(60)
        self._lock("closed").acquire(timeout=60).release()

    def close(self) -> None:
        for client in (self._zk, self._other):
            client.stop()
            client.close()


STEPS = [name for name in vars(Steps) if not name.startswith("_") and name != "close"]


def main(hosts: str, namespace: str, patched: str) -> None:
    steps = Steps(hosts, namespace)
    results: dict[str, str] = {}
    for name in STEPS:
        step: Callable[[], None] = getattr(steps, name)
        try:
            with gevent.Timeout(60):
                step()
        except BaseException:
            results[name] = traceback.format_exc()
        else:
            results[name] = ""
    steps.close()
    print(json.dumps(results), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
