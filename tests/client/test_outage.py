"""Tests for outages: logging, reconnecting, and session handling after ZooKeeper is restored or wiped."""

import logging
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionDropped
from kazoo.protocol.connection import _CONNECTION_DROP, _SESSION_EXPIRED
from kazoo.protocol.states import KazooState
from kazoo.security import CREATOR_ALL_ACL, make_digest_acl

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.waiting import eventually
from zkfence import FencedLock, LockTimeout
from zkfence._client import _outage
from zkfence._client._outage import Outage
from zkfence._client._server_search import SearchingConnection
from zkfence.testing import LocalEnsemble, LocalNode
from zkfence_receivers import MemoryReceiver, WrongNamespace

Connect = Callable[..., zkfence.Client]


@pytest.fixture
def proxy(killable: LocalEnsemble) -> Iterator[Proxy]:
    """Yield a proxy that can block clients while a server starts, because connecting at that time may hang."""
    with Proxy(killable.hosts) as proxy:
        yield proxy


def restore(server: LocalNode, proxy: Proxy, backup: Path | None = None) -> None:
    """Restart the server from ``backup``, or with no data. Clients reconnect after ``proxy.heal()``."""
    proxy.refuse()
    server.kill()
    shutil.rmtree(server.folder / "data")
    if backup is not None:
        backup.rename(server.folder / "data")
    server.restart()
    server.wait_until_serving()


@pytest.mark.slow
def test_client_starts_new_session_after_server_is_wiped(
    killable: LocalEnsemble, proxy: Proxy, connect: Connect, zkfence_namespace: str
) -> None:
    client, store = connect(proxy.address, session_timeout=3.0), MemoryReceiver()
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    transitions: list[tuple[str, float, bool]] = []
    with lock.acquire(timeout=60) as grant:
        store.claim("report", grant)
        client.add_listener(lambda state: transitions.append((state, time.monotonic(), grant.lost.is_set())))
        restore(killable.nodes[0], proxy)
        assert grant.lost.wait(60)  # on a fast machine, the server is back before the lease expires
        proxy.heal()
        with lock.acquire(timeout=60) as again, pytest.raises(WrongNamespace):
            store.claim("report", again)
    [(_, lost_at, _), (_, given_up_at, was_lost), _] = transitions[:3]
    assert [state for state, _, _ in transitions[:3]] == [KazooState.SUSPENDED, KazooState.LOST, KazooState.CONNECTED]
    assert was_lost, "before the session is given up"
    assert given_up_at - lost_at > 3.0


@pytest.mark.slow
def test_session_restored_from_backup_is_closed(
    killable: LocalEnsemble,
    proxy: Proxy,
    connect: Connect,
    zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The backup contains an ephemeral node that the client has since deleted."""
    monkeypatch.setattr(_outage, "ABANDON_AFTER", 0.0)
    [server] = killable.nodes
    client = connect(proxy.address, session_timeout=50.0)
    session = client.client_id
    client.create(zkfence_namespace, ephemeral=True)
    backup = shutil.copytree(server.folder / "data", server.folder / "backup")
    client.delete(zkfence_namespace)
    restore(server, proxy, backup)
    proxy.heal()
    eventually(lambda: client.connected and client.client_id != session, "a new session")
    assert client.retry(client.exists, zkfence_namespace) is None


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["sasl", "digest"])
def test_reconnects_to_restored_server_requiring_authentication(monkeypatch, tmp_path, connect, scheme):
    monkeypatch.setattr(_outage, "ABANDON_AFTER", 0.0)
    jaas = tmp_path / "jaas.conf"
    jaas.write_text('Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_w="pw"; };')
    config = {
        "authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
        "enforce.auth.enabled": "true",
        "enforce.auth.schemes": scheme,
        "fips-mode": "false",
    }
    logins = {
        "sasl": {"sasl": {"mechanism": "DIGEST-MD5", "username": "w", "password": "pw"}},
        "digest": {"auth": [("digest", "w:pw")]},
    }
    options = [f"-Djava.security.auth.login.config={jaas}"]
    with LocalEnsemble(config=config, jvm_options=options) as ensemble, Proxy(ensemble.hosts) as proxy:
        [server] = ensemble.nodes
        client = connect(proxy.address, session_timeout=50.0, acl=CREATOR_ALL_ACL, **logins[scheme])
        session, lock = client.client_id, FencedLock(client, "a")
        with lock:
            backup = shutil.copytree(server.folder / "data", server.folder / "backup")
        restore(server, proxy, backup)
        proxy.heal()
        eventually(lambda: client.connected and client.client_id != session, "a new session")
        lock.acquire(timeout=60).release()
        client.stop()


@pytest.mark.parametrize("step", ["sasl", "ping"])
def test_interrupted_check_for_rollback_does_not_lower_last_zxid(step):
    """With a restored server's zxid, the next attempt would resume the restored session instead of closing it."""
    connection = MagicMock()
    client = connection.client = zkfence.Client("127.0.0.1:9")
    client.last_zxid = 100

    def authenticate(*_):
        client.last_zxid = 7  # as kazoo does
        if step == "sasl":
            raise ConnectionDropped

    connection._authenticate_with_sasl.side_effect = authenticate
    connection._invoke.side_effect = [(SimpleNamespace(time_out=30_000), None), ConnectionDropped()]

    with pytest.raises(ConnectionDropped):
        _outage.abandon_session(connection, "zk1", ("127.0.0.1", 9))

    assert client.last_zxid == 100


def test_reconnect_rereads_secret_file(zkfence_ensemble, zkfence_namespace, monkeypatch, tmp_path):
    secret = tmp_path / "auth"
    secret.write_text("digest:worker:old\n")
    monkeypatch.setenv("ZKFENCE_ZK", zkfence_ensemble.hosts)
    monkeypatch.setenv("ZKFENCE_ZK_AUTH_FILE", str(secret))
    with zkfence.connect(session_timeout=30) as client:
        client.add_auth("digest", "extra:pw")
        for user, password in (("worker", "new"), ("extra", "pw")):
            client.create(f"{zkfence_namespace}-{user}", b"x", [make_digest_acl(user, password, all=True)], True)
        states = []
        client.add_listener(states.append)
        secret.write_text("digest:worker:new\n")
        client._call(_CONNECTION_DROP, None)
        eventually(lambda: len(states) == 2, "connected again")
        assert [client.get(f"{zkfence_namespace}-{user}")[0] for user in ("worker", "extra")] == [b"x", b"x"]


def test_connect_retries_if_first_session_expires(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    exists, sessions = zkfence.Client.exists_async, []

    def expire_first(client, path):
        sessions.append(client.client_id)
        if len(sessions) > 1:
            return exists(client, path)
        result = client.handler.async_result()
        client._call(_SESSION_EXPIRED, result)
        return result

    monkeypatch.setattr(zkfence.Client, "exists_async", expire_first)
    client = connect(session_timeout=30.0, connect_timeout=60.0)
    assert client.client_id not in (None, sessions[0])


def test_single_dropped_handshake_does_not_end_session(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_outage, "ABANDON_AFTER", 0.0)
    client = connect(session_timeout=30.0)
    session, take, refused = client.client_id, SearchingConnection._connect, threading.Event()

    def refuse_once(connection: SearchingConnection, *place: Any) -> tuple[float, float]:
        if refused.is_set():
            return take(connection, *place)
        refused.set()
        connection._attempt_deadline = time.monotonic() + 60
        connection._socket = connection.handler.create_connection(place[1:])
        raise ConnectionDropped

    monkeypatch.setattr(SearchingConnection, "_connect", refuse_once)
    client._call(_CONNECTION_DROP, None)
    eventually(lambda: refused.is_set() and client.connected, "connected again")
    assert client.client_id == session


@pytest.mark.slow
def test_restart_advice_is_logged_for_plain_kazoo_client_after_data_loss(
    killable: LocalEnsemble, proxy: Proxy, zkfence_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    client = KazooClient(proxy.address, timeout=0.5, connection_retry={"max_tries": -1, "max_delay": 0.2})
    client.start()
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    lock.acquire(timeout=60).release()
    restore(killable.nodes[0], proxy)
    proxy.heal()

    def is_advised() -> bool:
        with suppress(LockTimeout):
            lock.acquire(timeout=0.2)
        return "until you call stop() and start()" in caplog.text

    eventually(is_advised, "advice")
    client.stop()
    client.start()
    lock.acquire(timeout=60).release()
    client.stop()
    client.close()


def test_outage_is_logged_at_start_periodically_and_at_end(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = 0.0
    monkeypatch.setattr("zkfence._client._outage.time", SimpleNamespace(monotonic=lambda: clock))
    client = zkfence.Client("zk1:2181")
    client._stopped.clear()
    client._session_id = 1
    outage = Outage(client)
    outage.record_failure("dropped")
    for _ in range(250):
        clock += 0.5
        outage.record_failure("refused")
    outage.finish("zk1:2181")
    assert caplog.messages == [
        "no connection to ZooKeeper: dropped",
        "no connection to ZooKeeper for 60 s: refused",
        "no connection to ZooKeeper for 120 s: refused",
        "reconnected to ZooKeeper after 125 s: zk1:2181",
    ]


@pytest.mark.slow
def test_short_outage_logs_only_two_lines(proxy: Proxy, connect: Connect, caplog: pytest.LogCaptureFixture) -> None:
    client = connect(proxy.address, session_timeout=30.0, logger=logging.getLogger("its own"))

    def messages() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name in ("its own", "zkfence")]

    proxy.refuse()
    eventually(lambda: not client.connected, "disconnected")
    time.sleep(0.5)  # allow a few more connection attempts
    proxy.heal()
    eventually(lambda: client.connected and len(messages()) > 1, "connected again")
    assert [message.partition(":")[0].split(" after")[0] for message in messages()] == [
        "no connection to ZooKeeper",
        "reconnected to ZooKeeper",
    ]
