"""Tests for the lease of a client without recent writes, which relies on responses, light reads and handshakes."""

import math
import struct
import sys
import threading
import time

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.proxy import CREATE2, Proxy, of
from tests.tools.waiting import TIMEOUT, Stopwatch, eventually
from zkfence import FencedLock
from zkfence._clock import now, started_at
from zkfence._core._operations import Backoff
from zkfence._session import _session
from zkfence._session._session import Session

pytestmark = pytest.mark.slow

SESSION_TIMEOUT = 4.0


def waited_for_proof(faults):
    return any(isinstance(effect, Backoff) for effect in faults.effects)


def test_idle_client_acquires_free_lock_immediately(connect, zkfence_ensemble, zkfence_namespace, faults):
    with (
        zkfence_ensemble.client(session_timeout=SESSION_TIMEOUT) as stock,
        zkfence_ensemble.client(session_timeout=SESSION_TIMEOUT) as restarted,
        Stopwatch() as watch,
    ):
        reading = connect(session_timeout=SESSION_TIMEOUT)  # sends reads, so kazoo never pings
        clients = {
            "idle": connect(session_timeout=SESSION_TIMEOUT),
            "reading": reading,
            "stock": stock,
            "again": restarted,
        }
        locks = [FencedLock(client, name, namespace=zkfence_namespace) for name, client in clients.items()]
        restarted.stop()
        eventually(lambda: not Session.of(restarted)._heartbeat._is_running, "the heartbeat thread exits")
        restarted.start()
        until = now() + SESSION_TIMEOUT
        eventually(lambda: reading.exists("/") and now() > until, "the handshakes are too old", every=0.1)
        for lock in locks:
            lock.acquire(timeout=TIMEOUT).release()
            assert not waited_for_proof(faults) or watch.stall_time > SESSION_TIMEOUT / 10, lock.name


def test_response_reports_send_time_of_its_request(zkfence_ensemble, zkfence_namespace):
    with Proxy(zkfence_ensemble.hosts) as proxy, zkfence.connect(proxy.address, session_timeout=30.0) as client:
        client.exists(zkfence_namespace, watch=lambda event: None)
        client.add_auth("digest", "worker:secret")
        reported = []
        client._observe(reported.append, lambda: False)
        held, began = proxy.hold_reply(of(CREATE2)), now()
        client.create_async(f"{zkfence_namespace}-1", ephemeral=True, include_data=True)
        assert held.done.wait(TIMEOUT)
        between = now()
        client.create_async(zkfence_namespace, ephemeral=True)  # fires the watch
        last = client.exists_async("/")
        proxy.heal()
        last.get(timeout=TIMEOUT)
        assert began <= reported[0] <= between <= reported[1]


def test_watch_event_does_not_count_as_response():
    client, reported = zkfence.Client("127.0.0.1:1"), []
    client._observe(reported.append, lambda: False)
    client._connection._send_times.append(1.0)
    client._connection._handle_messages(struct.pack("!iqiiii2s", -1, 0, 0, 2, 3, 2, b"/a"), [0])
    assert reported == []


@pytest.mark.parametrize("kind", ["connect", "stock"])
def test_lease_after_reconnect_starts_at_successful_connection_attempt(zkfence_ensemble, zkfence_namespace, kind):
    with Proxy(zkfence_ensemble.hosts) as proxy:
        client = (zkfence.Client if kind == "connect" else KazooClient)(proxy.address, timeout=30.0)
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        client.start()
        try:
            proxy.refuse()
            eventually(lambda: not client.connected, "the connection is lost")
            with Stopwatch() as watch:  # a stall can delay an attempt from the outage until after the recovery
                time.sleep(0.6)  # duration of the outage
                healed_at = now()
                proxy.heal()
                with lock.acquire(timeout=TIMEOUT) as grant:
                    assert grant.remaining() + now() > healed_at + 30.0 * 0.99 - 0.3 - watch.stall_time
        finally:
            client.stop()
            client.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_newly_started_kazoo_client_acquires_without_waiting(zkfence_ensemble, zkfence_namespace, faults):
    before = now()
    with zkfence_ensemble.client(session_timeout=30.0) as client:
        connected = now()
        with FencedLock(client, "a", namespace=zkfence_namespace):
            assert before - 0.02 <= Session.of(client).deadline - 30.0 * 0.99 <= connected
    assert not waited_for_proof(faults)
    assert started_at(object()) == started_at(threading.main_thread()) < before


def test_acquire_waits_for_valid_lease_if_connect_time_is_unknown(zkfence_ensemble, zkfence_namespace, monkeypatch):
    monkeypatch.setattr(_session, "thread_started_at", lambda client: -math.inf)
    monkeypatch.setattr(_session, "_CONFIRM_TIME", TIMEOUT)
    with zkfence_ensemble.client(session_timeout=SESSION_TIMEOUT) as client:
        began = now()
        FencedLock(client, "a", namespace=zkfence_namespace).acquire(timeout=0.1).release()
        assert now() - began > SESSION_TIMEOUT / 4, "the client waits for a valid lease"


def test_lock_lost_error_reports_process_stall_detected_by_heartbeat(lock, monkeypatch):
    with lock as grant:
        assert not lock._session.stalled()
        monkeypatch.setattr(lock._session, "now", lambda: now() + 60)
        lock._session._heartbeat.wake()
        assert grant.lost.wait(TIMEOUT)
        with pytest.raises(zkfence.LockLost, match="process stalled"):
            grant.check()


def test_lock_lost_error_reports_process_stall_after_node_deletion(lock, other_zk, monkeypatch):
    with lock as grant:
        lost = grant.lost
        monkeypatch.setattr(lock._session._heartbeat, "_check_lease", lambda: None)
        monkeypatch.setattr(lock._session, "now", lambda: now() + 60)
        other_zk.delete(grant.path)  # simulate session expiry
        assert lost.wait(TIMEOUT)
        with pytest.raises(zkfence.LockLost, match="process stalled"):
            grant.check()
