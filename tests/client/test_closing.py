"""Tests that stopping a client is fast in any server state, and closes the session if possible."""

import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.exceptions import ConnectionClosedError

import zkfence
from tests.tools.waiting import TIMEOUT, eventually, eventually_raises, time_limit
from zkfence import NotConnected
from zkfence._client import _client
from zkfence._session._heartbeat import Heartbeat
from zkfence.testing import LocalEnsemble

Connect = Callable[..., zkfence.Client]

MAX_STOP_TIME = 4.0  # seconds; the guarantee is 5, even with a session timeout of 30


def started_on(hosts: str, **options: object) -> zkfence.Client:
    client = zkfence.Client(hosts, 30.0, connection_retry={"max_tries": -1, "max_delay": 5.0}, **options)
    client.start_async()
    return client


def thread_of(client: zkfence.Client) -> threading.Thread:
    thread = client._connection._connection_routine
    assert thread is not None
    return thread


def test_no_thread_outlives_a_client_that_has_held_a_lock(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A thread that is still running when uWSGI forks can hold the GIL, which hangs the workers."""

    def exit_slowly(heartbeat: Heartbeat, run: Callable[[Heartbeat], None] = Heartbeat._run) -> None:
        threads.append(threading.current_thread())
        run(heartbeat)
        time.sleep(0.1)

    threads: list[threading.Thread] = []
    monkeypatch.setattr(Heartbeat, "_run", exit_slowly)
    monkeypatch.setattr(_client, "_LAST_THREADS_TIMEOUT", TIMEOUT)
    with zkfence.connect(zkfence_ensemble.hosts, namespace=zkfence_namespace, session_timeout=30) as zk:
        zkfence.FencedLock(zk, "a").acquire(timeout=TIMEOUT).release()
        eventually(lambda: threads, "the heartbeat has started")
    assert not any(thread.is_alive() for thread in threads)


def test_stop_closes_session_on_server(
    connect: Connect, zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_client, "_GRACE", TIMEOUT)  # only the server's confirmation can end the wait in time
    client = connect(session_timeout=30.0)
    client.create(zkfence_namespace, ephemeral=True)
    thread = thread_of(client)
    with time_limit(MAX_STOP_TIME):
        client.stop()
    assert zk.exists(zkfence_namespace) is None
    eventually(lambda: not thread.is_alive(), "its thread has ended")
    with time_limit(MAX_STOP_TIME):
        client.stop()
    client.close()
    client.close()
    client.start()  # a closed client can be restarted
    assert client.exists("/") is not None


@pytest.mark.slow
def test_context_exit_is_fast_with_hung_server(killable: LocalEnsemble) -> None:
    with time_limit(MAX_STOP_TIME), zkfence.connect(killable.hosts, session_timeout=30.0) as client:
        thread = thread_of(client)
        killable.nodes[0].pause()
        client.exists_async("/")
    eventually(lambda: not thread.is_alive(), "its thread has ended")
    assert client._connection._write_sock is None


def test_stop_is_fast_while_server_is_down(killable: LocalEnsemble, connect: Connect) -> None:
    client = connect(killable.hosts, session_timeout=30.0)
    killable.nodes[0].kill()
    eventually(lambda: not client.connected, "the loss was noticed")
    thread = thread_of(client)
    with time_limit(MAX_STOP_TIME):
        client.stop()
    eventually(lambda: not thread.is_alive(), "its thread has ended")


@pytest.mark.slow
def test_stop_is_fast_while_connecting(hung_server: str, blackhole: str) -> None:
    for hosts in (hung_server, blackhole, f"{hung_server},{blackhole}"):
        client = started_on(hosts)
        thread = thread_of(client)
        time.sleep(0.1)
        with time_limit(MAX_STOP_TIME):
            client.stop()
            client.close()
        eventually(lambda thread=thread: not thread.is_alive(), "its thread has ended")


@pytest.mark.slow
def test_stop_is_fast_during_tls_handshake(hung_server: str) -> None:
    from zkfence._client._tls import tls_context

    client = started_on(hung_server, tls=tls_context())
    thread = thread_of(client)
    time.sleep(0.1)
    with time_limit(MAX_STOP_TIME):
        client.stop()
        client.close()
    eventually(lambda: not thread.is_alive(), "its thread has ended")


def test_stop_is_fast_during_dns_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    from kazoo.protocol import connection

    called, release = threading.Event(), threading.Event()

    def slow_getaddrinfo(*_: object) -> list[object]:
        called.set()
        release.wait(60)
        return []

    monkeypatch.setattr(connection.socket, "getaddrinfo", slow_getaddrinfo)
    client = started_on("zk.example:2181")
    thread = thread_of(client)
    assert called.wait(60)
    with time_limit(MAX_STOP_TIME):
        client.stop()
        client.close()
    assert thread.is_alive()
    assert client._connection._write_sock is not None
    release.set()  # the thread closes its sockets once the lookup returns
    thread.join(60)
    assert client._connection._write_sock is None


def test_blocking_callback_does_not_delay_stop(connect: Connect, zk: zkfence.Client, zkfence_namespace: str) -> None:
    client = connect()
    client.create(zkfence_namespace, ephemeral=True)
    called, release = threading.Event(), threading.Event()

    def block(_: object) -> None:
        called.set()
        release.wait(60)

    client.get_async(zkfence_namespace).rawlink(block)
    assert called.wait(60)
    try:
        with time_limit(MAX_STOP_TIME):
            client.stop()
        assert zk.exists(zkfence_namespace) is None
    finally:
        release.set()


@pytest.mark.slow
def test_state_listener_can_stop_client(connect: Connect, killable: LocalEnsemble) -> None:
    client = connect(killable.hosts)
    thread = thread_of(client)
    client.add_listener(lambda state: client.stop())
    killable.nodes[0].kill()
    eventually(lambda: not thread.is_alive(), "the thread has ended")


@pytest.mark.parametrize("kind", ["hung_server", "blackhole"])
def test_connect_timeout_applies_to_unresponsive_server(kind: str, request: pytest.FixtureRequest) -> None:
    hosts = request.getfixturevalue(kind)
    threads = set(threading.enumerate())

    def connect() -> None:
        with time_limit(5.0):  # well below the session timeout
            zkfence.connect(hosts, session_timeout=30.0, connect_timeout=0.5)

    eventually_raises(NotConnected, f"within 0.5 s. Last attempt: {hosts} timed out", connect)
    eventually(lambda: set(threading.enumerate()) <= threads, "no thread is left")


def test_interrupted_connect_leaks_no_threads(hung_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set(threading.enumerate())

    def interrupted(self: object, timeout: float | None = None) -> bool:
        raise KeyboardInterrupt

    real = zkfence.Client.start_async

    def start_async(self: zkfence.Client) -> object:
        real(self)
        return type("Interrupted", (), {"wait": interrupted})()

    monkeypatch.setattr(zkfence.Client, "start_async", start_async)
    with pytest.raises(KeyboardInterrupt):
        zkfence.connect(hung_server)
    eventually(lambda: set(threading.enumerate()) <= threads, "no thread is left")


EXITING_PROGRAM = """
import sys, zkfence
zk = zkfence.connect(sys.argv[1], session_timeout=30.0)
zk.create(sys.argv[2], ephemeral=True)
print("ready", flush=True)
if sys.argv[3] == "long-grace":  # for a busy machine
    zkfence._client._client._GRACE_AT_EXIT = 60
if sys.argv[3] == "with":
    with zk:
        sys.stdin.readline()
else:
    sys.stdin.readline()
"""


def start_exiting_program(hosts: str, path: str, how: str) -> subprocess.Popen[str]:
    process = subprocess.Popen(
        [sys.executable, "-c", EXITING_PROGRAM, hosts, path, how],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


def test_process_exit_closes_session(
    zkfence_ensemble: LocalEnsemble, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    with start_exiting_program(zkfence_ensemble.hosts, zkfence_namespace, "long-grace") as process:
        assert zk.exists(zkfence_namespace) is not None
        with time_limit(MAX_STOP_TIME):
            process.communicate("\n", timeout=20)
    assert process.returncode == 0
    assert zk.exists(zkfence_namespace) is None


@pytest.mark.slow
@pytest.mark.parametrize("how", ["with", "plain"])
def test_process_exit_is_fast_with_hung_server(killable: LocalEnsemble, zkfence_namespace: str, how: str) -> None:
    with start_exiting_program(killable.hosts, zkfence_namespace, how) as process:
        killable.nodes[0].pause()
        with time_limit(MAX_STOP_TIME):
            process.communicate("\n", timeout=40)
    assert process.returncode == 0


def test_request_racing_with_stop_fails_and_is_never_sent(
    connect: Connect, zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """stop() can run after a thread has checked the client's state but before it enqueues its request."""
    client = connect()

    class StopsClientOnLookup(dict[str, Any]):
        def get(self, state: str, default: Any = None) -> Any:
            refusal = super().get(state, default)
            client.stop()
            return refusal

    with monkeypatch.context() as patch:
        patch.setattr(_client, "_ERRORS_BY_STATE", StopsClientOnLookup(_client._ERRORS_BY_STATE))
        result = client.create_async(zkfence_namespace)
    with pytest.raises(ConnectionClosedError):
        result.get(timeout=60)
    client.start()
    client.exists("/")
    assert zk.exists(zkfence_namespace) is None


STOPS_IN_FINALIZER = """
import os, sys, zkfence

class Locks:
    def __del__(self, write=os.write):
        self.zk.stop()
        self.zk.close()
        write(1, b"closed")

locks = Locks()
locks.zk = zkfence.connect(sys.argv[1], namespace=sys.argv[2], session_timeout=30)
zkfence.FencedLock(locks.zk, "job").acquire().release()
"""


@pytest.mark.slow
def test_client_can_be_stopped_while_the_interpreter_exits(zkfence_ensemble, zkfence_namespace):
    command = [sys.executable, "-c", STOPS_IN_FINALIZER, zkfence_ensemble.hosts, zkfence_namespace]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("closed", "")
