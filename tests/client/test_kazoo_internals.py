"""Tests for the kazoo internals that the client depends on."""

import re
import struct
import subprocess
import sys
import uuid
from importlib.metadata import requires
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.protocol.connection import ConnectionHandler
from packaging.requirements import Requirement

import zkfence
from tests.tools.proxy import Proxy
from tests.tools.waiting import eventually
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble


@pytest.mark.parametrize(("version", "works"), [("2.10.0", False), ("2.11.3", True), ("2.12.0", False)])
def test_only_the_required_kazoo_is_used(version, works):
    [required] = [each for each in map(Requirement, requires("zkfence")) if each.name == "kazoo"]
    assert required.specifier.contains(version) == works
    program = f"import kazoo; kazoo.__version__ = {version!r}; from zkfence import FencedLock"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert (done.returncode == 0, "pip install 'kazoo>=2.11,<2.12'" in done.stderr) == (works, not works)


def test_kazoo_removes_a_fired_watch_before_its_callback_runs():
    """Cache invalidation relies on this."""
    client = KazooClient()
    client._stopped.clear()
    client._data_watchers["/"].add(lambda event: None)
    deleted, connected = 2, 3
    client._connection._read_watch_event(struct.pack("!iii", deleted, connected, 1) + b"/", 0)
    assert not client._data_watchers.get("/")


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
