"""Tests for the connection's I/O loop against real servers."""

import contextlib
import itertools
import logging
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import (
    EXCEPTIONS,
    AuthFailedError,
    ConnectionClosedError,
    ConnectionLoss,
    NoAuthError,
    NodeExistsError,
    SessionExpiredError,
)
from kazoo.protocol.connection import _CONNECTION_DROP
from kazoo.protocol.serialization import Exists
from kazoo.protocol.states import EventType, KazooState, KeeperState, WatchedEvent
from kazoo.security import CREATOR_ALL_ACL

import zkfence
from tests.tools.waiting import eventually, time_limit
from zkfence._client._connection import BatchingConnection, PingTimer
from zkfence.testing import LocalEnsemble

from .conftest import Proxy

Connect = Callable[..., zkfence.Client]


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir())) if sys.platform == "linux" else 0


def work(client: KazooClient, root: str, rounds: int) -> None:
    """Send a mix of request types and check each response."""
    client.ensure_path(root)
    for number in range(rounds):
        created = client.create_async(f"{root}/x-", b"d" * number, ephemeral=True, sequence=True, include_data=True)
        children = client.get_children_async(root, include_data=True)
        path, stat = created.get(timeout=60)
        assert stat.dataLength == number
        assert path.rpartition("/")[2] in children.get(timeout=60)[0]
        assert client.get(path)[0] == b"d" * number
        with pytest.raises(NodeExistsError):
            client.create(path)
        transaction = client.transaction()
        transaction.check(path, 0)
        transaction.delete(path)
        assert transaction.commit() == [True, True]
        assert client.exists(path) is None
        assert client.sync(root) == root


def test_mixed_requests_from_many_threads(zk: zkfence.Client, zkfence_namespace: str) -> None:
    errors: list[BaseException] = []

    def run(number: int) -> None:
        try:
            work(zk, f"{zkfence_namespace}-{number}", 20)
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not errors


def test_request_wakes_idle_connection_thread(zk: zkfence.Client) -> None:
    wakeup = zk._connection._write_sock
    for _ in range(3):
        eventually(lambda: wakeup.sleeps, "the thread sleeps")
        assert zk.exists_async("/").get(timeout=60) is not None
    eventually(lambda: not select.select([wakeup], [], [], 0)[0], "no unread wakeup makes the thread spin")


def in_thread(function: Callable[[], object]) -> None:
    thread = threading.Thread(target=function)
    thread.start()
    thread.join(60)
    assert not thread.is_alive()


def test_only_non_main_threads_write_to_socket_directly(zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    senders: set[threading.Thread] = set()
    enqueue = BatchingConnection._enqueue

    def record(connection: BatchingConnection, sock: Any) -> bool:
        senders.add(threading.current_thread())
        return enqueue(connection, sock)

    monkeypatch.setattr(BatchingConnection, "_enqueue", record)
    for _ in range(5):
        assert zk.exists("/") is not None
    assert len(senders) == 1
    assert threading.current_thread() not in senders

    def send_requests() -> None:
        def is_own() -> bool:
            assert zk.exists("/") is not None
            return threading.current_thread() in senders

        eventually(is_own, "the connection's thread was asleep")

    in_thread(send_requests)


def test_request_is_not_sent_twice_after_time_limit_in_sending_thread(
    zk: zkfence.Client, zkfence_namespace: str
) -> None:
    class TimeLimitExceeded(BaseException):
        pass

    class InterruptedSocket:
        """Python raises another thread's exception right after a system call, before its result is used."""

        def __getattr__(self, name: str) -> Any:
            return getattr(real, name)

        def send(self, data: bytes) -> int:
            sent = real.send(data)
            if threading.current_thread() is not zk._connection._connection_routine:
                buffered._sock = real
                raise TimeLimitExceeded
            return sent

    zk.ensure_path(zkfence_namespace)
    buffered, completed, states = zk._connection._socket, list[object](), list[str]()
    real, buffered._sock = buffered._sock, InterruptedSocket()
    zk.add_listener(states.append)

    def write_until_interrupted() -> None:
        with pytest.raises(TimeLimitExceeded):
            eventually(lambda: completed.append(zk.set(zkfence_namespace, b"")), "the connection's thread was asleep")

    in_thread(write_until_interrupted)
    eventually(lambda: "CONNECTED" in states, "connected again")
    assert zk.exists(zkfence_namespace).version <= len(completed) + 1


def test_reconnect_resets_response_deadline(zk: zkfence.Client) -> None:
    states: list[str] = []

    def broken(state: str) -> None:
        states.append(state)
        if state == KazooState.SUSPENDED:
            zk._connection._sent_at = time.monotonic() - 100

    zk.add_listener(broken)
    zk._call(_CONNECTION_DROP, None)
    eventually(lambda: len(states) == 2, "it is connected again")
    for _ in range(20):
        assert zk.exists("/") is not None
    assert states == [KazooState.SUSPENDED, KazooState.CONNECTED]


def test_responses_match_requests_across_reconnects(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace)
    session, stop_requested = zk.client_id, threading.Event()
    rounds, errors = [0] * 4, []

    def send_requests(number: int) -> None:
        path = f"{zkfence_namespace}/{number}"
        try:
            zk.retry(zk.create, path, b"%d" % number)
            while not stop_requested.is_set():
                with contextlib.suppress(ConnectionLoss):
                    assert zk.get(path)[0] == b"%d" % number
                    rounds[number] += 1
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=send_requests, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for _ in range(20):
        before = list(rounds)
        eventually(lambda: all(now > then for now, then in zip(rounds, before, strict=True)), "progress")  # noqa: B023
        zk._call(_CONNECTION_DROP, zk.handler.async_result())
    stop_requested.set()
    for thread in threads:
        thread.join(60)
    assert not errors
    assert zk.retry(zk.exists, "/") is not None
    assert zk.client_id == session
    assert not zk._pending


@pytest.mark.slow
def test_ping_does_not_interfere_with_concurrent_send(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PingTimer, "timed_out", lambda *_: False)  # a busy server can miss the 1 s ping timeout
    client = connect(session_timeout=3.0)
    connection, session = client._connection, client.client_id
    connection._ro_mode = itertools.repeat(None)  # in read-only mode, requests do not postpone pings
    plain, ping, is_due = connection._socket._sock, connection._ping, threading.Event()

    def ping_then(*arguments: Any) -> None:
        is_due.set()
        ping(*arguments)

    class SlowSocket:
        def __getattr__(self, name: str) -> Any:
            return getattr(plain, name)

        def send(self, data: bytearray) -> int:
            with memoryview(data):
                if threading.current_thread() is sender:
                    assert is_due.wait(60)
                    threading.Event().wait(0.1)  # gives an unsynchronized ping time to interfere
                return plain.send(data)

    connection._ping = ping_then
    connection._socket._sock = SlowSocket()
    responses: list[object] = []
    sender = threading.Thread(target=lambda: responses.append(client.exists("/")))
    sender.start()
    sender.join(60)
    assert responses
    assert client.exists("/") is not None
    assert client.client_id == session


@pytest.mark.parametrize("chunk_size", [1, 7])
def test_fragmented_responses_are_reassembled(
    proxy: Proxy, connect: Connect, zkfence_namespace: str, chunk_size: int
) -> None:
    proxy.chunk_size = chunk_size
    work(connect(proxy.hosts), zkfence_namespace, 3)


def test_reconnects_after_truncated_response(proxy: Proxy, connect: Connect, zkfence_namespace: str) -> None:
    client = connect(proxy.hosts)
    session = client.client_id
    client.create(zkfence_namespace, b"d" * 100)
    for cut in (1, 4, 10, 21, 60):
        proxy.cut_after = cut
        with pytest.raises(ConnectionLoss):
            client.get(zkfence_namespace)
        assert client.retry(client.get, zkfence_namespace)[0] == b"d" * 100
    assert client.client_id == session


def test_large_requests_and_responses(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace)
    data = os.urandom(1_000_000)
    paths = [f"{zkfence_namespace}/{number}" for number in range(8)]
    for response in [zk.create_async(path, data) for path in paths]:
        response.get(timeout=60)
    assert all(response.get(timeout=60)[0] == data for response in [zk.get_async(path) for path in paths])


@pytest.mark.slow
def test_many_requests_leak_no_resources(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace)
    threads, open_files = set(threading.enumerate()), descriptors()
    seen: list[WatchedEvent] = []
    for _ in range(5):
        responses = [zk.get_async(zkfence_namespace, watch=seen.append) for _ in range(2000)]
        assert all(response.get(timeout=60)[0] == b"" for response in responses)
    assert set(threading.enumerate()) <= threads
    assert descriptors() <= open_files
    assert not zk._queue
    assert not zk._pending
    assert sum(map(len, zk._data_watchers.values())) == 1
    assert len(zk._connection._read_sock._wakeups) <= 1


def test_many_watches_fire_once_each(zk: zkfence.Client, connect: Connect, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace)
    paths = [f"{zkfence_namespace}/{number}" for number in range(1000)]
    for response in [zk.create_async(path) for path in paths]:
        response.get(timeout=60)
    seen: list[WatchedEvent] = []
    for response in [zk.get_async(path, watch=seen.append) for path in paths]:
        response.get(timeout=60)
    other = connect()
    for deletion in [other.delete_async(path) for path in paths]:
        deletion.get(timeout=60)
    eventually(lambda: len(seen) >= 1000, "every watch has fired")
    assert sorted(event.path or "" for event in seen) == sorted(paths)
    assert {event.type for event in seen} == {EventType.DELETED}
    assert not any(zk._data_watchers.values())


def test_serialization_error_fails_only_its_request(zk: zkfence.Client, zkfence_namespace: str) -> None:
    class Unserializable:
        type = 4

        def serialize(self) -> bytes:
            raise LookupError("nonsense")

    result = zk.handler.async_result()
    zk._call(Unserializable(), result)
    with pytest.raises(LookupError, match="nonsense"):
        result.get(timeout=60)
    assert zk.exists(zkfence_namespace) is None


def test_unknown_error_code_does_not_end_session(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, zkfence_namespace: str
) -> None:
    zk = connect()

    def unknown() -> Exception:
        raise RuntimeError("Invalid error code")

    session = zk.client_id
    with monkeypatch.context() as patch:
        patch.setitem(EXCEPTIONS, -101, unknown)
        with pytest.raises(RuntimeError, match="Invalid error code"):
            zk.get(zkfence_namespace)
    assert zk.retry(zk.exists, zkfence_namespace) is None
    assert zk.client_id == session


def test_missing_response_raises_connection_loss(zk: zkfence.Client) -> None:
    """Regression test: a server skipped the response to a create, but responded to the next request."""
    zk.exists("/")
    left_out = zk.handler.async_result()
    zk._pending.append((Exists("/", None), left_out, 1_000_000))
    next_one = zk.exists_async("/")
    for result in (left_out, next_one):
        with pytest.raises(ConnectionLoss):
            result.get(timeout=60)
    assert zk.retry(zk.exists, "/")


def test_xid_wraps_around(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk._connection._xid = 2**31 - 3
    for _ in range(6):
        assert zk.exists(zkfence_namespace) is None
    assert zk._connection._xid == 4


@pytest.mark.slow
def test_idle_session_is_kept_alive(connect: Connect) -> None:
    client = connect(session_timeout=4.0)
    session = client.client_id
    time.sleep(5)  # the 4 s session timeout tolerates a ping that is over 2 s late
    assert client.exists("/")
    assert client.client_id == session


@pytest.mark.slow
def test_session_is_kept_alive_while_only_receiving_events(connect: Connect, zkfence_namespace: str) -> None:
    client, other = connect(session_timeout=4.0), connect()
    session = client.client_id
    other.create(zkfence_namespace)
    paths = [f"{zkfence_namespace}/{number}" for number in range(330)]
    for path in paths:
        other.create(path)
    for response in [client.get_async(path, watch=lambda event: None) for path in paths]:
        response.get(timeout=60)
    for path in paths:  # at least 15 ms between events
        other.delete(path)
        time.sleep(0.015)
    assert client.exists("/") is not None
    assert client.client_id == session


@pytest.mark.slow
@pytest.mark.parametrize("run", [lambda function: function(), in_thread], ids=["main thread", "thread"])
def test_hung_server_is_detected_despite_ongoing_requests(
    killable: LocalEnsemble, connect: Connect, run: Callable[[Callable[[], object]], None]
) -> None:
    client = connect(killable.hosts, session_timeout=3.0)
    killable.nodes[0].pause()
    responses = []

    def send_requests() -> None:
        while client.connected:
            responses.append(client.exists_async("/"))
            time.sleep(0.05)

    with time_limit(3.0):
        run(send_requests)
    with pytest.raises(ConnectionLoss):
        responses[0].get(timeout=60)
    killable.nodes[0].resume()
    assert client.retry(client.exists, "/") is not None


@pytest.mark.slow
def test_thousands_of_requests_can_queue_while_disconnected(killable: LocalEnsemble, connect: Connect) -> None:
    client = connect(killable.hosts, session_timeout=20.0)
    killable.nodes[0].kill()
    eventually(lambda: not client.connected, "the loss was noticed")
    responses = [client.exists_async("/") for _ in range(3000)]
    killable.nodes[0].restart()
    eventually(lambda: all(response.ready() for response in responses), "every request has completed")
    for response in responses:
        with contextlib.suppress(ConnectionLoss, SessionExpiredError):  # the session may expire on a slow machine
            assert response.get() is not None


def test_expired_session_is_reported_and_replaced(zk: zkfence.Client, zkfence_ensemble: LocalEnsemble) -> None:
    states: list[str] = []
    zk.add_listener(states.append)
    assert zk.client_id is not None
    session = zk.client_id[0]
    closed = threading.Event()
    zk.add_listener(lambda _: closed.wait(60))  # delays the reconnect, which would take the session back from the twin
    twin = KazooClient(zkfence_ensemble.hosts, client_id=zk.client_id)
    twin.start()
    twin.stop()
    closed.set()
    twin.close()
    eventually(lambda: states == [KazooState.SUSPENDED, KazooState.LOST, KazooState.CONNECTED], "a new session")
    assert zk.client_id is not None
    assert zk.client_id[0] != session


def test_kazoo_fault_injection_sentinels_work(zk: zkfence.Client) -> None:
    from kazoo.protocol.connection import _CONNECTION_DROP, _SESSION_EXPIRED

    states: list[str] = []
    zk.add_listener(states.append)
    zk._call(_CONNECTION_DROP, None)
    eventually(lambda: states == [KazooState.SUSPENDED, KazooState.CONNECTED], "a new connection")
    response = zk.handler.async_result()
    zk._call(_SESSION_EXPIRED, response)
    with pytest.raises(SessionExpiredError):
        response.get(timeout=60)
    eventually(lambda: states[2:] == [KazooState.LOST, KazooState.CONNECTED], "a new session")


def test_add_auth_applies_to_running_client(connect: Connect, zk: zkfence.Client, zkfence_namespace: str) -> None:
    owner = connect()
    assert owner.add_auth("digest", "anna:secret") is True
    owner.create(zkfence_namespace, acl=CREATOR_ALL_ACL)
    with pytest.raises(NoAuthError):
        zk.get(zkfence_namespace)
    assert connect(auth=[("digest", "anna:secret")]).get(zkfence_namespace)[0] == b""


def test_add_auth_keeps_pending_responses_matched_to_requests(zk: zkfence.Client, zkfence_namespace: str) -> None:
    """The server responds to an auth request immediately, ahead of writes that were sent earlier."""
    zk.create(zkfence_namespace)
    session = zk.client_id
    before = [zk.create_async(f"{zkfence_namespace}/{number}") for number in range(50)]
    added = zk.add_auth_async("digest", "anna:secret")
    behind = zk.create_async(f"{zkfence_namespace}/50")
    assert added.get(timeout=60) is True
    assert [each.get(timeout=60) for each in (*before, behind)] == [f"{zkfence_namespace}/{n}" for n in range(51)]
    assert zk.client_id == session


def test_rejected_credentials_close_client(zk: zkfence.Client, zkfence_namespace: str) -> None:
    with pytest.raises(AuthFailedError):
        zk.add_auth("nonsense", "x")
    eventually(lambda: zk.client_state == KeeperState.CLOSED, "the client is closed")
    with pytest.raises(ConnectionClosedError):
        zk.exists(zkfence_namespace)


@pytest.mark.parametrize("level", [logging.DEBUG, 1])
def test_requests_are_logged_at_debug_level(
    connect: Connect, caplog: pytest.LogCaptureFixture, level: int, zkfence_namespace: str
) -> None:
    caplog.set_level(level, "kazoo.client")
    connect().exists(zkfence_namespace)
    assert f"Exists(path='{zkfence_namespace}'" in caplog.text


@pytest.mark.parametrize("request_", ["exists", "create", "sync"])
def test_blocking_callback_does_not_delay_requests(zk: zkfence.Client, zkfence_namespace: str, request_: str) -> None:
    release = threading.Event()
    called = threading.Event()

    def block(_: Any) -> None:
        called.set()
        release.wait(60)

    try:
        getattr(zk, f"{request_}_async")(f"{zkfence_namespace}-other").rawlink(block)
        assert called.wait(60)
        with time_limit(5.0):
            zk.create(zkfence_namespace)
            assert zk.sync(zkfence_namespace) == zkfence_namespace
    finally:
        release.set()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="no interval timers")
@pytest.mark.usefixtures("without_gc")
def test_signal_storm_leaves_no_pending_requests(zk: zkfence.Client, zkfence_namespace: str) -> None:
    class Interrupted(BaseException):
        pass

    def interrupt(number: int, frame: object) -> None:
        raise Interrupted

    states: list[str] = []
    zk.add_listener(states.append)
    zk.create(zkfence_namespace)
    interrupted = 0
    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        while interrupted < 1000:
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.0002 + 0.001 * (interrupted % 17) / 17)
                while True:
                    zk.get_async(zkfence_namespace).get(timeout=60)
            except Interrupted:
                interrupted += 1
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    with time_limit(2.0):
        for _ in range(20):
            assert zk.get(zkfence_namespace)[0] == b""
    assert not zk._queue
    assert not zk._pending
    assert not states


CHILD = """
import os, sys, time
import zkfence
from kazoo.exceptions import ConnectionClosedError

with zkfence.connect(sys.argv[1]) as zk:
    zk.create(sys.argv[2], ephemeral=True)
    session = zk.client_id
    pid = os.fork()
    if not pid:
        try:
            zk.get("/")
        except ConnectionClosedError:
            pass
        else:
            os._exit(3)
        zk.stop()
        zk.close()
        zk.start()
        assert zk.client_id[0] != session[0]
        assert zk.exists(sys.argv[2]).ephemeralOwner == session[0]
        zk.create(sys.argv[2] + "-child", ephemeral=True)
        sys.exit(0)  # with all hooks, as a process ends
    assert os.waitpid(pid, 0)[1] == 0
    assert zk.exists(sys.argv[2]).ephemeralOwner == zk.client_id[0] == session[0]
    assert zk.exists(sys.argv[2] + "-child") is None  # the child's own session has ended with the child
    print("fine")
"""


def test_forked_child_does_not_share_session(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", CHILD, zkfence_ensemble.hosts, zkfence_namespace],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "fine\n"), done.stderr
