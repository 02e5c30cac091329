"""Tests for ZooKeeper 3.9's online restore, which rolls back data and discards watches but keeps connections open."""

import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import pytest
from kazoo.protocol.serialization import int_struct, write_string
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl

import zkfence
from tests.tools.shared_epoch import lose_race_for_epoch
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble
from zkfence.testing._installation import find_installation
from zkfence_receivers.testing._server import free_ports


@pytest.fixture
def clients():
    with ExitStack() as stack:
        yield lambda hosts, timeout=4: stack.enter_context(zkfence.connect(hosts, session_timeout=timeout))


# --- emulated restore, on any server ---


class RemoveWatches(NamedTuple):
    path: str
    type: int = 18

    def serialize(self):
        return write_string(self.path) + int_struct.pack(2)  # data watches

    def deserialize(self, data, offset):
        return None


def discard_watches(client):
    for path in list(client._data_watchers):
        result = client.handler.async_result()
        client._call(RemoveWatches(path), result)
        result.get(timeout=TIMEOUT)


def test_try_acquire_detects_holder_when_sequence_number_is_reissued(zkfence_ensemble, zkfence_namespace, clients):
    zk, other_zk = (clients(zkfence_ensemble.hosts, timeout=30) for _ in range(2))
    lock, other = (FencedLock(each, "a", namespace=zkfence_namespace) for each in (zk, other_zk))
    for _ in range(5):
        with lock as last:
            pass
    discard_watches(zk)
    other_zk.delete(zkfence_namespace, recursive=True)
    while (holder := other.acquire(timeout=TIMEOUT)).token < last.token:
        holder.release()
    with holder:
        assert lock.try_acquire() is None


# --- real restore command ---


class Restorable:
    def __init__(self, hosts, port):
        self.hosts, self._port = hosts, port

    def back_up(self):
        return self._command("snapshot?streaming=true")

    def restore(self, backup):
        self._command("restore", backup)

    def _command(self, name, body=None):
        headers = {"Authorization": "digest admin:pw", "Content-Type": "application/octet-stream"}
        request = urllib.request.Request(f"http://127.0.0.1:{self._port}/commands/{name}", body, headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return response.read()


@pytest.fixture
def server():
    if "jetty" not in find_installation().classpath:
        pytest.skip("needs ZooKeeper 3.9 with Jetty: make test-current")
    (port,) = free_ports(1)
    enabled = ("admin.enableServer", "admin.snapshot.enabled", "admin.restore.enabled")
    config = dict.fromkeys(enabled, "true") | {"admin.serverAddress": "127.0.0.1", "admin.serverPort": port}
    with LocalEnsemble(heap="128m", durable=False, config=config) as ensemble:
        with zkfence.connect(ensemble.hosts) as zk:
            zk.set_acls("/", [*OPEN_ACL_UNSAFE, make_digest_acl("admin", "pw", all=True)])
        yield Restorable(ensemble.hosts, port)


def test_restore_notifies_holder_and_waiter_takes_over(server, clients):
    """This relies on the server expiring all sessions that predate the restore."""
    zk, other_zk = clients(server.hosts), clients(server.hosts)
    lock, other = FencedLock(zk, "a"), FencedLock(other_zk, "a")
    lock.acquire().release()
    backup = server.back_up()
    with lock as grant, ThreadPoolExecutor() as pool:
        waiter = pool.submit(other.acquire, timeout=TIMEOUT)
        eventually(lambda: grant.path in other_zk._data_watchers, "the waiter is blocked")
        server.restore(backup)
        assert grant.lost.wait(TIMEOUT)
        waiter.result().release()
    zk.stop(), other_zk.stop()


def test_try_acquire_detects_holder_that_acquired_after_restore(server, clients):
    zk, other_zk = (clients(server.hosts, timeout=30) for _ in range(2))
    lock = FencedLock(zk, "a")
    for _ in range(4):
        lock.acquire().release()
    backup = server.back_up()
    lock.acquire().release()
    server.restore(backup)
    with FencedLock(other_zk, "a"):
        assert lock.try_acquire() is None
    zk.stop(), other_zk.stop()


def test_shared_epoch_newer_than_backup_is_discarded(server, clients):
    zk, other_zk = (clients(server.hosts, timeout=30) for _ in range(2))
    FencedLock(zk, "a").acquire().release()
    backup = server.back_up()
    lose_race_for_epoch(zk, "/zkfence")
    server.restore(backup)
    for client in (zk, other_zk):
        FencedLock(client, "b").acquire(timeout=TIMEOUT).release()
    zk.stop(), other_zk.stop()
