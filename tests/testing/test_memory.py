"""Tests for `MemoryZooKeeper`: equivalence to a real server, and simulated lock loss."""

import itertools
import os
import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, UnimplementedError
from kazoo.protocol.states import Callback, ZnodeStat

import zkfence
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedLocks
from zkfence.testing import LocalEnsemble, MemoryZooKeeper
from zkfence_receivers import MemoryReceiver, StaleToken

# --- differential test: a request is (method, arguments, options), and a list is a transaction -------------------

paths = st.sampled_from(["/a", "/a/b", "/a/b/c", "/d", "/e\x01"])
data = st.sampled_from([b"", b"x"])
versions = st.sampled_from([-1, -1, 0, 1])
flags = st.fixed_dictionaries({}, optional={"ephemeral": st.just(True), "sequence": st.just(True)})
nothing = st.just({})

creates = st.tuples(st.just("create"), st.tuples(paths, data), nothing | flags)
deletes = st.tuples(st.just("delete"), st.tuples(paths, versions), nothing)
changes = st.tuples(st.just("set"), st.tuples(paths, data, versions), nothing)
checks = st.tuples(st.just("check"), st.tuples(paths, versions), nothing)
without_data = st.tuples(st.just("set"), st.tuples(paths, st.none()), nothing)
reads = st.tuples(
    st.sampled_from(["get", "exists", "get_children"]), st.tuples(paths), st.just({"watch": True}) | nothing
)
others = st.tuples(st.sampled_from(["sync", "get_acls"]), st.tuples(paths), nothing)
transactions = st.lists(creates | deletes | changes | checks, min_size=1, max_size=4)
requests = st.lists(
    creates | creates | deletes | changes | without_data | reads | reads | others | transactions,
    min_size=20,
    max_size=80,
)


class Replay:
    """Sends requests to one server, under a new chroot."""

    _numbers = itertools.count()

    def __init__(self, client: KazooClient) -> None:
        self._client = client
        self._events: list[object] = []
        client.chroot = ""
        client.chroot = client.create(f"/replay-{next(self._numbers)}")

    def send(self, request: Any) -> object:
        try:
            if isinstance(request, list):
                transaction = self._client.transaction()
                for method, arguments, options in request:
                    getattr(transaction, {"set": "set_data"}.get(method, method))(*arguments, **options)
                return comparable(transaction.commit())
            method, arguments, options = request
            if "watch" in options:
                options = {"watch": self._events.append}
            return comparable(getattr(self._client, method)(*arguments, **options))
        except KazooException as error:
            return comparable(error)

    def events(self) -> list[object]:
        """Return the watch events, after waiting for pending ones to be delivered."""
        delivered = threading.Event()
        self._client.sync("/")  # pending events arrive before this response
        self._client.handler.dispatch_callback(Callback("watch", delivered.set, ()))
        assert delivered.wait(TIMEOUT)
        return self._events


def comparable(response: Any) -> object:
    """Strip server-specific values (timestamps, zxids and session ids) from a response."""
    match response:
        case ZnodeStat():
            counts = response.version, response.cversion, response.aversion, response.dataLength, response.numChildren
            changes = (
                response.czxid == response.mzxid,
                response.czxid == response.pzxid,
                response.mzxid < response.pzxid,
            )
            return counts, changes, response.ephemeralOwner != 0
        case Exception():
            return type(response)
        case list() | tuple():
            parts = [comparable(part) for part in response]
            is_listing = isinstance(response, list) and all(isinstance(part, str) for part in response)
            return sorted(parts, key=str) if is_listing else parts
    return response


@pytest.fixture(scope="module")
def both(zkfence_ensemble: LocalEnsemble) -> Iterator[tuple[KazooClient, KazooClient]]:
    """Yield clients of a real server and of an in-memory server."""
    with MemoryZooKeeper() as memory, zkfence_ensemble.client() as real, memory.client() as double:
        yield real, double


WATCH_ON_ROLLED_BACK_WRITE = [
    ("create", ("/a", b""), {}),
    ("get", ("/a",), {"watch": True}),
    [("set", ("/a", b"x"), {}), ("delete", ("/d",), {})],
]


@pytest.mark.slow
@settings(max_examples=30)
@example(requests=WATCH_ON_ROLLED_BACK_WRITE)
@given(requests=requests)
def test_responses_match_real_server(both: tuple[KazooClient, KazooClient], requests: list[Any]) -> None:
    real, double = map(Replay, both)
    for request in requests:
        assert double.send(request) == real.send(request), request
    assert double.events() == real.events()


# --- locks -------------------------------------------------------------------------------------------------------


@pytest.fixture
def zk(zkfence_memory: MemoryZooKeeper) -> Iterator[zkfence.Client]:
    with zkfence.connect(zkfence_memory.hosts, session_timeout=600.0) as zk:
        yield zk


@pytest.fixture
def other_zk(zkfence_memory: MemoryZooKeeper) -> Iterator[zkfence.Client]:
    with zkfence.connect(zkfence_memory.hosts, session_timeout=600.0) as zk:
        yield zk


def test_expired_session_loses_lock_and_next_token_is_higher(
    zkfence_memory: MemoryZooKeeper, zk: zkfence.Client, other_zk: zkfence.Client
) -> None:
    with FencedLock(zk, "a") as grant:
        zkfence_memory.expire(zk)
        with FencedLock(other_zk, "a") as next_grant:
            assert next_grant.token > grant.token
        assert grant.lost.wait(TIMEOUT)
    with FencedLock(zk, "a") as again:
        assert again.token > next_grant.token
        zkfence_memory.expire()
        assert again.lost.wait(TIMEOUT)


def test_expire_returns_after_all_grants_are_lost(
    zkfence_memory: MemoryZooKeeper, zk: zkfence.Client, other_zk: zkfence.Client
) -> None:
    many = [f"lock-{number}" for number in range(100)]  # enough locks that notifying them takes a while
    with FencedLocks(zk, many) as grants, FencedLock(other_zk, "a") as other_grant:
        zkfence_memory.expire(zk)
        assert all(grant.lost.is_set() for grant in grants.values())
        other_grant.check()
        zkfence_memory.expire()
        assert other_grant.lost.is_set()


def test_write_after_unnoticed_expiry_is_rejected(
    zkfence_memory: MemoryZooKeeper, zk: zkfence.Client, other_zk: zkfence.Client
) -> None:
    store = MemoryReceiver()
    with FencedLock(zk, "a") as grant:
        report = store.claim("a", grant)
        with zkfence_memory.expired_unnoticed(zk):
            with FencedLock(other_zk, "a") as next_grant:
                store.claim("a", next_grant).write(b"new")
            assert not grant.lost.is_set()
            with pytest.raises(StaleToken):
                report.write(b"late")
        assert grant.lost.wait(TIMEOUT)


def test_expire_rejects_client_without_session(zkfence_memory: MemoryZooKeeper) -> None:
    with zkfence_memory.client() as client:
        pass
    with pytest.raises(ValueError, match="no session"):
        zkfence_memory.expire(client)


def test_outage_expires_only_sessions_that_do_not_reconnect(
    zkfence_memory: MemoryZooKeeper, zk: zkfence.Client, closed_address: str
) -> None:
    with FencedLock(zk, "a") as grant, zkfence_memory.client() as lost:
        lost.create("/lost", ephemeral=True)
        session = zkfence_memory._session(lost)
        lost.set_hosts(closed_address)
        zkfence_memory.stop()
        session.timeout = 500  # milliseconds; shortened only now, so that it cannot expire during the setup
        zkfence_memory.start()
        eventually(lambda: zk.connected and not zk.retry(zk.exists, "/lost"), "its session ends")
        grant.check()


@pytest.mark.filterwarnings("ignore:This process:DeprecationWarning")  # Python warns about fork() with threads
def test_forked_child_keeps_no_connection_open(zkfence_memory: MemoryZooKeeper, zk: zkfence.Client) -> None:
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writing)
        os.read(reading, 1)
        os._exit(0)
    try:
        zkfence_memory.stop()
        eventually(lambda: not zk.connected, "the client is disconnected")
        zkfence_memory.start()
        eventually(lambda: zk.connected, "it is connected again")
    finally:
        os.close(writing)  # makes the child exit
        os.waitpid(child, 0)
        os.close(reading)


# --- unsupported requests ----------------------------------------------------------------------------------------


def test_unsupported_request_is_rejected_and_logged(
    zkfence_memory: MemoryZooKeeper, caplog: pytest.LogCaptureFixture
) -> None:
    with zkfence_memory.client() as client:
        with pytest.raises(UnimplementedError):
            client.reconfig(joining=None, leaving="1", new_members=None)
        assert "type 16" in caplog.text
        client.ensure_path("/goes/on")


def test_malformed_request_closes_connection(zkfence_memory: MemoryZooKeeper, caplog: pytest.LogCaptureFixture) -> None:
    host, port = zkfence_memory.hosts.split(":")
    with socket.create_connection((host, int(port)), timeout=TIMEOUT) as browser:
        browser.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert browser.recv(1) == b""
    assert "malformed" in caplog.text
