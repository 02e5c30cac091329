"""Tests for the kazoo internals that the client depends on, and for the fallback if they change."""

from __future__ import annotations

import re
import subprocess
import sys
import uuid
from pathlib import Path

import kazoo
import pytest
from kazoo.client import KazooClient
from kazoo.protocol.connection import ConnectionHandler

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.waiting import eventually
from zkfence import FencedLock
from zkfence._client._compat import KNOWN_VERSIONS, check_kazoo, incompatibilities
from zkfence.testing import LocalEnsemble


def test_installed_kazoo_is_compatible() -> None:
    assert incompatibilities() == []


def test_only_kazoo_2_11_is_listed_as_known_version() -> None:
    assert KNOWN_VERSIONS == ("2.11",)


@pytest.mark.parametrize("version", ["2.12.0", "2.1", "2.10.0", "2.110.0", "3.0"])
def test_unknown_version_is_incompatible(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    monkeypatch.setattr(kazoo, "__version__", version)
    assert incompatibilities() == [f"version {version} is not 2.11"]


@pytest.mark.parametrize("version", ["2.11", "2.11.3"])
def test_known_version_is_compatible(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    monkeypatch.setattr(kazoo, "__version__", version)
    assert incompatibilities() == []


def test_changed_kazoo_methods_are_reported_as_incompatibilities(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ConnectionHandler, "_read_socket", lambda self, timeout: None)
    monkeypatch.delattr(ConnectionHandler, "_send_ping")
    check_kazoo()
    assert incompatibilities() == [
        "ConnectionHandler._read_socket(read_timeout)",
        "ConnectionHandler._send_ping(connect_timeout)",
    ]


@pytest.mark.parametrize("name", ["protocol.connection._CONNECTION_DROP", "client.KazooClient._call"])
def test_missing_attribute_error_names_version_to_install(name):
    program = f"import kazoo.client; del kazoo.{name}; from zkfence import FencedLock"
    error = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60).stderr
    assert name.rpartition(".")[2] in error.splitlines()[-1]
    assert "pip install 'kazoo==2.11.*'" in error.splitlines()[-1]


def test_kazoo_version_that_does_not_remove_fired_watches_is_rejected(monkeypatch):
    monkeypatch.setattr(ConnectionHandler, "_read_watch_event", lambda self, buffer, offset: None)
    with pytest.raises(ImportError, match="fired watches"):
        check_kazoo()


def test_locks_work_with_unknown_kazoo_version(monkeypatch, connect, zkfence_namespace):
    monkeypatch.setattr(kazoo, "__version__", "2.12.0")
    first, second = (FencedLock(connect(session_timeout=30), "a", namespace=zkfence_namespace) for _ in range(2))
    assert not first._session.client._has_own_loop
    tokens = []
    for holder, rival in [(first, second), (second, first)] * 3:
        with holder.acquire(timeout=20) as grant:
            tokens.append(grant.token)
            assert rival.try_acquire() is None
    assert tokens == sorted(set(tokens))


def test_reconnect_invalidates_cache_even_if_kazoo_keeps_watches(monkeypatch, connect, zkfence_ensemble):
    monkeypatch.setattr(KazooClient, "_reset_watchers", lambda self: None)
    namespace = f"/{uuid.uuid4().hex}"
    with Proxy(zkfence_ensemble.hosts) as proxy:
        zk, other = connect(proxy.address, session_timeout=30), connect()
        lock = FencedLock(zk, "a", namespace=namespace)
        lock.acquire().release()
        proxy.refuse()
        eventually(lambda: not zk.connected, "it is disconnected")
        other.delete(namespace, recursive=True)
        with FencedLock(other, "a", namespace=namespace) as grant:
            recreated = grant.delegate().lock
        proxy.heal()
        with lock.acquire(timeout=60) as grant:
            assert grant.delegate().lock == recreated
        zk.stop()


def test_only_client_package_uses_private_kazoo_attributes():
    client = KazooClient()
    private = {name for owner in (client, client._connection) for name in dir(owner) if re.match("_[a-z]", name)}
    package = Path(zkfence.__file__).parent
    uses = [
        f"{path.relative_to(package)}: {name}"
        for path in package.rglob("*.py")
        if path.parent.name not in ("_client", "_etcd")
        for name in re.findall(r"(?:client|zk)\.(_\w+)", re.sub(r"(?m)^from .*", "", path.read_text()))
        if name in private
    ]
    assert uses == []


def test_kazoo_loop_calls_select_before_read() -> None:
    """`BatchingConnection` relies on this call order to replace kazoo's loop.

    Its socket reports itself readable, so kazoo calls it in the first iteration. That call does not return until the
    session is closed.
    """
    names = ConnectionHandler._connect_attempt.__code__.co_names
    order = ["_connect", "reset", "select", "_read_socket", "CLOSE_RESPONSE", "_send_request", "_send_ping"]
    assert [name for name in names if name in order] == order


def test_stopping_plain_kazoo_client_releases_locks(
    zkfence_ensemble: LocalEnsemble, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    """Before 2.11, kazoo did not close the session, so locks stayed held until it expired."""
    client = KazooClient(zkfence_ensemble.hosts, timeout=60.0)
    client.start()
    grant = FencedLock(client, "a", namespace=zkfence_namespace).acquire(timeout=60)
    client.stop()
    client.close()
    again = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace).try_acquire()
    assert again is not None
    for each in (grant, again):
        each.release()
