"""Tests for the lease deadline: a grant is marked lost before ZooKeeper can reassign the lock, even in an outage."""

import gc
import json
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.serialization import CheckVersion, Transaction
from kazoo.security import make_acl

import zkfence
from tests.tools.proxy import CREATE2, MULTI, Proxy, of
from tests.tools.waiting import Stopwatch, eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, Grant, LockLost, LockTimeout, NotConnected
from zkfence._client import _session_timeout
from zkfence._core._operations import Effect
from zkfence._session import _lease
from zkfence._session._held_locks import HeldLocks
from zkfence._session._lease import Lease
from zkfence._session._session import Session
from zkfence.testing import LocalEnsemble, Zombie, holding
from zkfence_receivers import MemoryReceiver

from .conftest import Background, Faults, Nodes, break_connection

RunInBackground = Callable[[Callable[[], Any]], Background]
MAX_TIMEOUT = 3.0  # longest session timeout that `server` allows, in seconds


@pytest.fixture(scope="module")
def server() -> Iterator[LocalEnsemble]:
    """Start a dedicated server that tests may pause, with a short maximum session timeout."""
    with LocalEnsemble(durable=False, max_session_timeout=MAX_TIMEOUT) as ensemble:
        yield ensemble


@pytest.fixture(scope="module")
def ensemble3() -> Iterator[LocalEnsemble]:
    """Start a dedicated three-node ensemble that tests may kill and restart.

    Read-only mode and local sessions are enabled, so that a server without a quorum still serves reads.
    """
    local = {"localSessionsEnabled": "true", "localSessionsUpgradingEnabled": "true"}
    with LocalEnsemble(3, durable=False, config=local, jvm_options=["-Dreadonlymode.enabled=true"]) as ensemble:
        yield ensemble


@contextmanager
def paused(server: LocalEnsemble) -> Iterator[None]:
    server.nodes[0].pause()
    try:
        yield
    finally:
        server.nodes[0].resume()


class RequestSpy:
    """Spy that records a client's requests and heartbeats."""

    def __init__(self, client: KazooClient, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sent_at: list[float] = []  # send times of the heartbeats
        self.requests = 0
        self.last_request = 0.0
        call = client._call

        def counting(request: object, reply: object) -> bool | None:
            self.requests += 1
            self.last_request = _lease.now()
            if isinstance(request, Transaction) and [type(each) for each in request.operations] == [CheckVersion]:
                self.sent_at.append(_lease.now())
            return call(request, reply)

        monkeypatch.setattr(client, "_call", counting)


@pytest.fixture
def spy(zk: KazooClient, monkeypatch: pytest.MonkeyPatch) -> RequestSpy:
    return RequestSpy(zk, monkeypatch)


def advance_clock(session: Session, monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Advance the session's clock to simulate a process pause."""
    now = session.now
    monkeypatch.setattr(session, "now", lambda: now() + seconds)


# --- unreachable servers ---


@pytest.mark.slow
def test_grant_is_lost_by_deadline_if_server_hangs_and_client_recovers(
    server: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with zkfence.connect(server.hosts, session_timeout=MAX_TIMEOUT) as client:
        spy = RequestSpy(client, monkeypatch)
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        store = MemoryReceiver()
        grant = lock.acquire()
        handle = store.claim("r", grant)
        notified = threading.Event()
        grant.on_lost(lambda grant: notified.set())
        eventually(lambda: len(spy.sent_at) >= 2, "heartbeats are sent")
        with Stopwatch() as watch, paused(server):
            resume_at = _lease.now() + 1.5 * MAX_TIMEOUT
            assert grant.lost.wait(60)
            notified_after = _lease.now() - spy.last_request
            assert notified_after < MAX_TIMEOUT + watch.stall_time, "the session may already have expired"
            assert notified.wait(60)
            for use in (grant.check, lambda: grant.stamp("r"), lambda: handle.write(b"1"), handle.read):
                with pytest.raises(LockLost, match="in time"):
                    use()
            assert grant.remaining() == 0
            threading.Event().wait(max(resume_at - _lease.now(), 0))
        with lock.acquire(timeout=60) as again:
            assert again.token > grant.token
            grant.release()
            again.check()
            assert client.get_children(again.path.rpartition("/")[0]) == [again.path.rpartition("/")[2]]


@pytest.mark.slow
def test_safety_margin_is_capped_for_long_sessions(
    server: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_session_timeout, "negotiated_timeout_of", lambda client: 600.0)
    with zkfence.connect(server.hosts, session_timeout=MAX_TIMEOUT) as client:
        session = Session.of(client)
        grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
        with paused(server):
            remaining = session.remaining()
            assert remaining - session.until_warning() > 0.09  # margin for a thread that wakes up late
            left: list[float] = []
            HeldLocks.of(session).all()[0].add_loss_listener(lambda: left.append(session.remaining()))
            advance_clock(session, monkeypatch, session.remaining() - 2.0)
            session._heartbeat.wake()  # make the heartbeat thread reread the clock
            assert grant.lost.wait(60)
        assert left[0] <= 0.1


@pytest.mark.slow
def test_remaining_time_decreases_in_outage_and_recovers_with_heartbeat(
    server: LocalEnsemble, zkfence_namespace: str
) -> None:
    with zkfence.connect(server.hosts, session_timeout=MAX_TIMEOUT) as client:
        grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
        eventually(lambda: grant.remaining() > MAX_TIMEOUT / 2, "heartbeats are sent")
        with paused(server):
            eventually(lambda: grant.remaining() < MAX_TIMEOUT / 2, "the lease is not renewed")
            first = grant.remaining()
            eventually(lambda: grant.remaining() < first, "the remaining time decreases")
        eventually(lambda: grant.remaining() > MAX_TIMEOUT / 2, "the lease is extended")
        grant.check()
        grant.release()
        assert grant.remaining() == 0


@pytest.mark.slow
def test_grant_survives_leader_failover(ensemble3: LocalEnsemble, zkfence_namespace: str) -> None:
    with zkfence.connect(ensemble3.hosts, session_timeout=20.0) as client:
        with FencedLock(client, "a", namespace=zkfence_namespace).acquire() as grant:
            eventually(lambda: grant.remaining() > 15, "heartbeats are sent")
            leader = ensemble3.leader()
            leader.kill()
            ensemble3.wait_for_quorum()
            eventually(lambda: grant.remaining() > 15, "the lease is renewed")
            assert not grant.lost.is_set()
            grant.check()
            assert client.get_children(grant.path.rpartition("/")[0]) == [grant.path.rpartition("/")[2]]
        leader.restart()
        leader.wait_until_serving()


@pytest.mark.slow
def test_read_only_connection_grants_no_locks(ensemble3: LocalEnsemble, zkfence_namespace: str) -> None:
    """A server without a quorum accepts new read-only sessions but rejects existing sessions."""
    *killed, last = ensemble3.nodes
    with zkfence.connect(ensemble3.hosts, session_timeout=2.0, read_only=True) as holder:
        held = FencedLock(holder, "held", namespace=zkfence_namespace).acquire()
        for node in killed:
            node.kill()
        assert held.lost.wait(60)
        with zkfence.connect(ensemble3.hosts, session_timeout=4.0, read_only=True) as client:
            assert client.client_state == "CONNECTED_RO"
            client.get_children("/")
            lock = FencedLock(client, "a", namespace=zkfence_namespace)
            with pytest.raises(LockTimeout, match="read-only"):
                lock.acquire(timeout=0.3)
            with pytest.raises(NotConnected, match="read-only"):
                lock.try_acquire()
            for node in killed:
                node.restart()
            for node in (*killed, last):
                node.wait_until_serving()
            with lock.acquire(timeout=60) as grant:
                assert client.get_children(grant.path.rpartition("/")[0]) == [grant.path.rpartition("/")[2]]
            with pytest.raises(LockLost):
                held.check()
            held.release()
            counter = held.path.rpartition("/")[0]
            eventually(lambda: client.get_children(counter) == [], "the node is deleted or expires")


# --- process pauses ---


@pytest.mark.slow
def test_grant_raises_on_first_use_after_long_pause(server: LocalEnsemble, zkfence_namespace: str) -> None:
    program = str(Path(__file__).with_name("tools") / "polling_process.py")
    arguments = [sys.executable, program, server.hosts, zkfence_namespace, str(MAX_TIMEOUT)]
    with (
        subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as worker,
        server.client(session_timeout=MAX_TIMEOUT) as watcher,
    ):
        try:
            assert worker.stdout is not None
            assert worker.stdout.readline() == "holding\n"
            with Zombie(worker) as zombie:
                zombie.pause_past_session(watcher, holding("c", namespace=zkfence_namespace))
            assert json.loads(worker.stdout.readline()) == {"check": True, "stamp": True, "write": True}
        finally:
            worker.kill()


@pytest.mark.slow
def test_acquire_never_returns_expired_grant(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulate a pause longer than the session timeout before each step of the acquisition."""
    client = connect(session_timeout=4.0)
    session = Session.of(client)
    number = 0
    while True:
        faults.effects.clear()

        def simulate_pause(effect: Effect, number: int = number) -> None:
            if len(faults.effects) == number + 1:
                advance_clock(session, monkeypatch, 8.0)

        faults.before = simulate_pause
        with FencedLock(client, f"{number}", namespace=zkfence_namespace).acquire(timeout=60) as grant:
            assert grant.remaining() > 0.2
            grant.check()
            assert len(faults.effects) < 50, "acquire must not spin while waiting for a lease"
        if len(faults.effects) <= number:
            break
        number += 1
    assert number >= 2


def test_acquire_returns_lost_grant_if_paused_after_final_check(
    zk: zkfence.Client, lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    session, hold = lock._session, lock._held.add

    def hold_late(*arguments: Any) -> None:
        advance_clock(session, monkeypatch, 60.0)
        hold(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(lock._held, "add", hold_late)
        grant = lock.acquire()
    assert grant.lost.is_set()
    with pytest.raises(LockLost):
        grant.check()
    grant.release()
    eventually(lambda: nodes.contenders("a") == [], "no node is left")


def test_release_after_deadline_deletes_only_own_node(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    """The deadline passes locally while the session is still alive on the server."""
    grant = lock.acquire()
    waiting = in_background(lambda: other.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
    with monkeypatch.context() as patch:
        advance_clock(lock._session, patch, 60.0)
        with pytest.raises(LockLost, match=r"process stalled.*GIL.*session_timeout"):
            grant.check()
    with pytest.raises(LockLost):
        grant.check()
    assert grant.lost.is_set()
    assert grant.path in nodes.contenders("a")
    grant.release()
    with waiting.result() as next_grant:
        assert nodes.contenders("a") == [next_grant.path]


@pytest.mark.slow
@pytest.mark.parametrize("reentrant", [False, True])
def test_reacquire_after_deadline_does_not_deadlock(
    zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, reentrant: bool
) -> None:
    """The session is still alive and the expired grant was never released, so its node still exists."""
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=reentrant)
    old = lock.acquire()
    advance_clock(lock._session, monkeypatch, 60.0)
    with lock.acquire(timeout=60) as new:
        assert new.token > old.token
        assert new.remaining() > 0
        assert old.lost.is_set()
        assert nodes.contenders("a") == [new.path]
        old.release()
        new.check()
    assert nodes.contenders("a") == []
    assert not lock._held._by_owner


def test_expired_grant_does_not_delete_node_that_reuses_its_path(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch,
    zkfence_namespace: str,
) -> None:  # fmt: skip
    """An expired grant receives no more watch events, so `release()` must verify the node before deleting it."""
    old = lock.acquire()
    with monkeypatch.context() as patch:
        advance_clock(lock._session, patch, 60.0)
        with pytest.raises(LockLost):
            old.check()
    zk.delete(zkfence_namespace, recursive=True)
    with other.acquire(timeout=60) as new:
        assert new.path == old.path
        old.release()
        assert nodes.contenders("a") == [new.path]


def test_deadline_ignores_wall_clock(lock: FencedLock, monkeypatch: pytest.MonkeyPatch) -> None:
    with lock.acquire() as grant:
        before = grant.remaining()
        monkeypatch.setattr(time, "time", lambda: 4e9)
        assert abs(grant.remaining() - before) < 5
        grant.check()


@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="this platform has no clock that counts suspend")
def test_clock_includes_suspend_time() -> None:
    assert _lease.now() <= time.clock_gettime(time.CLOCK_BOOTTIME) <= _lease.now()


# --- heartbeats ---


@pytest.mark.slow
def test_locks_in_one_session_share_heartbeat(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    client = connect(session_timeout=4.0)
    spy = RequestSpy(client, monkeypatch)
    grants: list[Grant] = []
    for number in range(10):
        grants.append(FencedLock(client, f"x{number}", namespace=zkfence_namespace).acquire())
        grants.append(FencedReadLock(client, f"r{number}", namespace=zkfence_namespace).acquire())
    began = _lease.now()  # before the last write, from which the heartbeats are scheduled
    grants.append(FencedSemaphore(client, "s", permits=2, namespace=zkfence_namespace).acquire())
    already = len(spy.sent_at)
    eventually(lambda: len(spy.sent_at) >= already + 3, "heartbeats are sent")
    assert _lease.now() - began > 3 * 4.0 / 6 * 0.7, "the locks share one heartbeat"
    for grant in grants:
        grant.check()
        grant.release()


@pytest.mark.slow
def test_heartbeat_runs_while_waiting(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch, other: FencedLock,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    """Heartbeats keep the lease valid, so no extra write is needed when the lock is granted."""
    client = connect(session_timeout=1.2)
    spy = RequestSpy(client, monkeypatch)
    grant = other.acquire()
    waiting = in_background(lambda: FencedLock(client, "a", namespace=zkfence_namespace).acquire(timeout=60))
    eventually(lambda: len(spy.sent_at) >= 4, "heartbeats are sent")
    grant.release()
    waiting.result().release()


@pytest.mark.slow
def test_heartbeat_survives_thread_start_failure(
    connect: Callable[..., zkfence.Client], other_zk: KazooClient, zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    client = connect(session_timeout=3.0)
    spy = RequestSpy(client, monkeypatch)
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    for _ in range(3):
        lock.acquire().release()  # warm up, so that the next grant defers watching its node
    spawn, was_refused, has_threads = client.handler.spawn, threading.Event(), threading.Event()

    def out_of_threads(work: Callable[..., object], *arguments: Any) -> object:
        if not has_threads.is_set():
            was_refused.set()
            raise RuntimeError("can't start new thread")
        return spawn(work, *arguments)

    monkeypatch.setattr(client.handler, "spawn", out_of_threads)
    with lock.acquire() as grant:
        assert was_refused.wait(60)
        sent = len(spy.sent_at)
        eventually(lambda: len(spy.sent_at) >= sent + 3, "heartbeats are sent")
        grant.check()
        has_threads.set()
        other_zk.delete(grant.path)
        assert grant.lost.wait(60)


@pytest.mark.slow
def test_heartbeat_stops_when_idle_and_restarts(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    client = connect(session_timeout=3.0)
    spy = RequestSpy(client, monkeypatch)
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    for _ in range(2):
        threads = set(threading.enumerate())
        with lock.acquire() as grant:
            sent = len(spy.sent_at)
            eventually(lambda: len(spy.sent_at) >= sent + 3, "heartbeats are sent")  # noqa: B023
            grant.check()
        sent_by_then = spy.requests
        eventually(lambda: set(threading.enumerate()) <= threads, "the heartbeat thread exits")  # noqa: B023
        assert spy.requests <= sent_by_then + 1, "at most one heartbeat was in progress"
    with lock as again:
        assert grant.token < again.token


def test_idle_heartbeat_resumes_with_next_grant(connect, zkfence_namespace, monkeypatch):
    client = connect(session_timeout=10.0)
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    lock.acquire().release()
    eventually(lambda: lock._session._heartbeat._is_idle, "the heartbeat is idle")
    spy = RequestSpy(client, monkeypatch)
    with lock.acquire() as grant:
        eventually(lambda: spy.sent_at, "a heartbeat is sent")
        grant.check()


def test_reconnect_triggers_immediate_heartbeat(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    client = connect(session_timeout=60.0)
    spy = RequestSpy(client, monkeypatch)
    with FencedLock(client, "a", namespace=zkfence_namespace).acquire() as grant:
        session = Session.of(client)
        connected = session._lease.connected

        def connected_later(disconnected_at: float, connected_at: float) -> None:
            # If the heartbeat were due any earlier, it could be sent before the reconnect.
            connected(disconnected_at + 11.0, connected_at + 11.0)
            advance_clock(session, monkeypatch, 11.0)

        monkeypatch.setattr(session._lease, "connected", connected_later)
        break_connection(client)
        eventually(lambda: len(spy.sent_at) >= 1, "a heartbeat is sent ahead of schedule")
        eventually(lambda: grant.remaining() > 55, "the lease is renewed")


def test_new_session_starts_with_valid_lease(connect: Callable[..., zkfence.Client], zkfence_namespace: str) -> None:
    lock = FencedLock(connect(session_timeout=10.0), "a", namespace=zkfence_namespace)
    with lock.acquire() as grant:
        assert grant.remaining() > 7.0


def test_lease_is_measured_from_request_send_time(
    zkfence_ensemble: LocalEnsemble,
    zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    in_background: RunInBackground,
) -> None:
    reports: list[tuple[float, float]] = []

    def record_write(lease: Lease, sent_at: float, answered_at: float, timeout: float) -> None:
        reports.append((sent_at, answered_at))
        real(lease, sent_at, answered_at, timeout)

    real = Lease.record_write
    monkeypatch.setattr(Lease, "record_write", record_write)
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as proxy,
        zkfence.connect(proxy.address, session_timeout=10.0) as client,
    ):
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        lock.acquire().release()
        held = proxy.hold_reply(of(CREATE2))
        began = _lease.now()
        acquiring = in_background(lambda: lock.acquire(timeout=60))
        assert held.done.wait(60)
        answered_from = _lease.now() + 0.3
        threading.Event().wait(0.3)
        reports.clear()
        proxy.heal()
        acquiring.result().release()
    sent_at, answered_at = reports[0]
    assert began <= sent_at < answered_from - 0.3
    assert answered_at >= answered_from


def test_frequent_acquisitions_need_no_heartbeat(
    zk: zkfence.Client, zkfence_namespace: str, spy: RequestSpy, lock: FencedLock
) -> None:
    """The writes of the acquisitions already extend the lease."""
    until = _lease.now() + 2.5
    while _lease.now() < until:
        lock.acquire().release()
    assert len(spy.sent_at) <= 1


@pytest.mark.slow
def test_lost_heartbeat_response_does_not_lose_lock(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as proxy,
        zkfence.connect(proxy.address, session_timeout=6.0) as client,
        FencedLock(client, "a", namespace=zkfence_namespace).acquire() as grant,
    ):
        for _ in range(2):
            lost = proxy.lose_reply(of(MULTI))
            assert lost.done.wait(60)
            sent = proxy.requests[MULTI]
            eventually(lambda: proxy.requests[MULTI] > sent, "heartbeats continue")  # noqa: B023
            eventually(lambda: grant.remaining() > 2.8, "the lease is renewed")
            grant.check()
        assert not grant.lost.is_set()


@pytest.mark.slow
def test_unanswered_heartbeat_is_not_resent(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    """Detecting a half-open connection is left to kazoo."""
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as proxy,
        zkfence.connect(proxy.address, session_timeout=1.5) as client,
    ):
        grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
        held = proxy.hold_replies_from(of(MULTI))  # the client may disconnect before a slow server responds
        assert held.done.wait(60)
        sent = proxy.requests[MULTI]
        assert grant.lost.wait(60)
        assert proxy.requests[MULTI] == sent
        proxy.heal()
        grant.release()
        FencedLock(client, "a", namespace=zkfence_namespace).acquire(timeout=60).release()


@pytest.mark.slow
def test_denied_heartbeat_still_extends_lease(
    connect: Callable[..., zkfence.Client], zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """The heartbeat works even if the client has no read permission on the root node."""
    zk.create(zkfence_namespace)
    admin = connect(zkfence_namespace)
    FencedLock(admin, "a").acquire().release()
    zk.set_acls(zkfence_namespace, [make_acl("world", "anyone", create=True, delete=True, admin=True)])
    worker = connect(zkfence_namespace, session_timeout=3.0)
    spy = RequestSpy(worker, monkeypatch)
    with FencedLock(worker, "a").acquire() as grant:
        eventually(lambda: len(spy.sent_at) >= 4, "heartbeats are sent")
        grant.check()
    zk.set_acls(zkfence_namespace, [make_acl("world", "anyone", all=True)])


def test_closed_client_leaks_no_thread_or_session(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    threads = threading.active_count()
    client = zkfence.connect(zkfence_ensemble.hosts, session_timeout=60.0)
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    grant = lock.acquire()
    session = weakref.ref(lock._session)
    client.stop()
    client.close()
    eventually(lambda: threading.active_count() <= threads, "no thread is left")
    del client, lock, grant

    def is_collected() -> bool:
        gc.collect()
        return session() is None

    eventually(is_collected, "the session is freed")  # the count can also drop because unrelated threads exit


def test_process_exits_while_holding_and_waiting(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    """No thread blocks interpreter exit, even if the client is never stopped."""
    program = f"""
import threading, zkfence
client = zkfence.connect({zkfence_ensemble.hosts!r}, session_timeout=10.0)
lock = zkfence.FencedLock(client, "a", namespace={zkfence_namespace!r})
grant = lock.acquire()
threading.Thread(target=lock.acquire, daemon=True).start()
while len(lock.contenders()) < 2: pass
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


# --- choice of session timeout ---


@pytest.mark.slow
@pytest.mark.parametrize("maker", ["kazoo", "connect"])
def test_deadline_uses_negotiated_timeout(
    server: LocalEnsemble, zkfence_namespace: str, maker: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client requests a ten-minute session timeout, but the server allows only three seconds."""
    made = server.client if maker == "kazoo" else partial(zkfence.connect, server.hosts)
    with made(session_timeout=600.0) as client:
        spy = RequestSpy(client, monkeypatch)
        grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire()
        assert grant.deadline_is_verified
        assert grant.remaining() <= MAX_TIMEOUT
        eventually(lambda: len(spy.sent_at) >= 3, "heartbeats follow the negotiated timeout")
        with Stopwatch() as watch, paused(server):
            assert grant.lost.wait(60)
            assert _lease.now() < spy.last_request + MAX_TIMEOUT + watch.stall_time


@pytest.mark.slow
def test_deadline_is_unverified_without_negotiated_timeout(
    server: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_session_timeout, "negotiated_timeout_of", lambda client: None)
    with server.client(session_timeout=600.0) as client:
        with FencedLock(client, "a", namespace=zkfence_namespace).acquire() as grant:
            assert not grant.deadline_is_verified
            assert grant.remaining() > MAX_TIMEOUT, "the unverified deadline is too late"
        with FencedLock(client, "b", namespace=zkfence_namespace, session_timeout=MAX_TIMEOUT).acquire() as grant:
            assert grant.deadline_is_verified
            assert grant.remaining() <= MAX_TIMEOUT


@pytest.mark.slow
def test_negotiated_session_timeout_overrides_configured_values(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = connect(session_timeout=8.0)
    session = Session.of(client)
    known: list[float | None] = [None]
    monkeypatch.setattr(_session_timeout, "negotiated_timeout_of", lambda client: known[0])
    session._state_changed("CONNECTED")
    assert (session.session_timeout, session.deadline_is_verified) == (8.0, False)
    FencedLock(client, "a", namespace=zkfence_namespace, session_timeout=6.0)
    FencedSemaphore(client, "b", permits=2, namespace=zkfence_namespace, session_timeout=7.0)
    assert (session.session_timeout, session.deadline_is_verified) == (6.0, True), "the shortest explicit timeout wins"
    known[0] = 7.5
    session._state_changed("CONNECTED")
    assert (session.session_timeout, session.deadline_is_verified) == (7.5, True), "the negotiated timeout wins"


@pytest.mark.parametrize("seconds", [0, -1.0, float("nan")])
def test_invalid_session_timeout_is_rejected(zk: zkfence.Client, seconds: float) -> None:
    with pytest.raises(ValueError, match="session_timeout"):
        FencedLock(zk, "a", session_timeout=seconds)
