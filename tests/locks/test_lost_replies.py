"""Tests for lost requests and responses, lagging or crashed servers, and paused processes."""

import json
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import zkfence
from tests.tools.lagging import lagging_follower
from tests.tools.proxy import CLOSE, CREATE2, DELETE, MULTI, PING, SYNC, Proxy, Request, RequestFilter, of
from tests.tools.waiting import eventually
from zkfence import FencedLock, LockLost, LockTimeout, NotConnected
from zkfence.testing import LocalEnsemble, Zombie, waiting

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]
WAITING_PROCESS = Path(__file__).with_name("tools") / "waiting_process.py"


@pytest.fixture
def proxy(zkfence_ensemble: LocalEnsemble) -> Iterator[Proxy]:
    with Proxy(zkfence_ensemble.nodes[0].address) as proxy:
        yield proxy


@pytest.fixture
def proxied_zk(proxy: Proxy) -> Iterator[zkfence.Client]:
    with zkfence.connect(proxy.address, session_timeout=10.0) as client:
        yield client
        proxy.heal()


@pytest.fixture
def lock(proxied_zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    return FencedLock(proxied_zk, "a", namespace=zkfence_namespace)


@pytest.fixture(scope="module")
def ensemble3() -> Iterator[LocalEnsemble]:
    """Start a dedicated three-node ensemble that tests may kill and restart."""
    with LocalEnsemble(nodes=3, durable=False) as ensemble:
        yield ensemble


def nth_request(number: int) -> RequestFilter:
    """Return a predicate that matches the request with this zero-based index, not counting pings."""
    counted = count()
    return lambda request: request.opcode != PING and next(counted) == number


# --- orphaned nodes ---


@pytest.mark.parametrize("known", [True, False], ids=["known lock", "new lock"])
@pytest.mark.parametrize("what", ["reply", "request"])
def test_lost_message_during_acquire_leaves_no_orphan(
    proxy: Proxy, proxied_zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str,
    what: str, known: bool,
) -> None:  # fmt: skip
    lose = proxy.lose_reply if what == "reply" else proxy.lose_request
    lock = FencedLock(proxied_zk, "a", namespace=zkfence_namespace)
    lock.acquire(timeout=60).release()
    for number in count():
        if not known:
            lock = FencedLock(proxied_zk, f"a{number}", namespace=zkfence_namespace)
        fault = lose(nth_request(number))
        with lock.acquire(timeout=60) as grant:
            assert nodes.contenders(lock.name) == [grant.path]
        eventually(
            lambda name=lock.name: nodes.contenders(name) == [],
            f"no node is left after losing {what} {number}",
        )
        if not fault.done.is_set():
            assert number >= (3 if known else 6), "every acquire and release request was tested"
            return


@pytest.mark.parametrize("what", ["reply", "request"])
def test_downgrade_survives_any_lost_message(proxy: Proxy, lock: FencedLock, nodes: Nodes, what: str) -> None:
    lose = proxy.lose_reply if what == "reply" else proxy.lose_request
    for number in count():
        with lock as grant:
            fault = lose(nth_request(number))
            with grant.downgrade() as reader:
                assert nodes.contenders("a") == [reader.path]
        eventually(lambda: nodes.contenders("a") == [], f"no node is left after losing {what} {number}")
        if not fault.done.is_set():
            assert number >= 3, "every request was tested"
            return


@pytest.mark.parametrize("own", [True, False], ids=["zkfence.connect", "KazooClient"])
def test_xids_are_not_reused_after_reconnect(
    proxy: Proxy, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, own: bool
) -> None:
    """With a reused xid, a late commit could be taken for the response to a newer create and return the wrong path."""
    numbers: list[int] = []

    def note(request: Request) -> bool:
        if request.xid > 0:  # skip pings
            numbers.append(request.xid)
        return False

    proxy.lose_request(note)
    connect = zkfence.connect if own else zkfence_ensemble.client
    with connect(hosts=proxy.address, session_timeout=10.0) as client:
        session = client.client_id
        lock = FencedLock(client, "a", namespace=zkfence_namespace, session_timeout=10.0)
        for _ in range(3):
            lock.acquire(timeout=60).release()
            proxy.cut()
        lock.acquire(timeout=60).release()
        assert client.client_id == session
    assert len(numbers) > 8
    assert numbers == sorted(set(numbers))


@pytest.mark.slow
def test_lost_create_response_is_resolved_on_lagging_follower(
    ensemble3: LocalEnsemble, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    with (
        lagging_follower(ensemble3) as (follower, lag),
        Proxy(ensemble3.leader().address) as proxy,
        zkfence.connect(proxy.address, session_timeout=20.0) as client,
        ensemble3.client(hosts=ensemble3.leader().address) as zk,
        ensemble3.client(hosts=follower.address) as lagging,
    ):
        nodes = Nodes(zk, zkfence_namespace)
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        lock.acquire().release()
        session = client.client_id

        def move() -> None:
            proxy.target = follower.address

        lagging.sync("/")
        lag.begin()
        fault = proxy.lose_reply(of(CREATE2), then=move)
        before = proxy.requests.copy()
        acquiring = in_background(lambda: lock.acquire(timeout=60))
        assert fault.done.wait(60)
        (made,) = nodes.contenders("a")
        assert Nodes(lagging, zkfence_namespace).contenders("a") == [], "the follower does not know of the node"
        eventually(
            lambda: any(proxy.requests[opcode] > before[opcode] + (opcode == CREATE2) for opcode in (SYNC, CREATE2)),
            "the client reconnects and sends a sync or a second create",
        )
        lag.end()
        grant = acquiring.result()
        assert client.client_id == session
        eventually(lambda: nodes.contenders("a") == [grant.path] == [made], "only the original node exists")
        grant.release()
        eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


@pytest.mark.slow
@pytest.mark.parametrize("tries", [300, pytest.param(1000, marks=pytest.mark.long)])
def test_try_acquire_leaves_no_node_on_flapping_connection(
    proxy: Proxy, lock: FencedLock, other: FencedLock, nodes: Nodes, tries: int
) -> None:
    flaps = random.Random(3)
    finished = threading.Event()
    cuts = completed = 0

    def flap() -> None:
        nonlocal cuts, completed
        while not finished.wait(flaps.uniform(0.1, 0.3)):
            if completed >= 10:  # on a slow machine, cutting at a fixed rate would prevent any progress
                completed = 0
                proxy.cut()
                cuts += 1

    def attempt(_: int) -> bool:
        nonlocal completed
        try:
            return lock.try_acquire() is not None
        except NotConnected:
            return False
        finally:
            completed += 1

    with other as held, ThreadPoolExecutor(9) as threads:
        flapping = threads.submit(flap)
        try:
            while cuts < 3:  # a fast machine may finish a round before three disconnects
                assert not any(threads.map(attempt, range(tries)))
        finally:
            finished.set()
        flapping.result()
        eventually(lambda: nodes.contenders("a") == [held.path], "only the holder's node is left")
        held.check()
    lock.acquire(timeout=60).release()
    assert nodes.contenders("a") == []


@pytest.mark.parametrize("what", ["reply", "request"])
def test_disconnect_during_release_still_frees_lock(
    proxy: Proxy, lock: FencedLock, other: FencedLock, nodes: Nodes, what: str
) -> None:
    grant = lock.acquire()
    lose = proxy.lose_reply if what == "reply" else proxy.lose_request
    fault = lose(of(DELETE, MULTI, naming=grant.path))
    grant.release()
    assert fault.done.is_set()
    assert nodes.contenders("a") == []
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token
        assert nodes.contenders("a") == [again.path]
    with other.acquire(timeout=60) as another:
        assert another.token > again.token


def test_acquire_without_responses_times_out_and_cleans_up(proxy: Proxy, lock: FencedLock, nodes: Nodes) -> None:
    """Simulate a one-way partition in which requests reach the server but responses are held back."""
    lock.acquire().release()
    proxy.to_client.hold()
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=1.5)  # long enough to send the request on a busy machine
    eventually(lambda: len(nodes.contenders("a")) == 1, "the node is created")
    proxy.heal()
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted after recovery")
    lock.acquire(timeout=60).release()


# --- failures while holding or waiting ---


@pytest.mark.slow
def test_grant_survives_lost_heartbeat_response(
    zkfence_ensemble: LocalEnsemble, nodes: Nodes, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    """Acquire at several offsets within the heartbeat interval, since the outcome could depend on the timing."""
    timeout, phases = 6.0, 6

    def hold(phase: int) -> None:
        name = f"a{phase}"
        with (
            Proxy(zkfence_ensemble.nodes[0].address) as proxy,
            zkfence.connect(proxy.address, session_timeout=timeout) as client,
        ):
            lock = FencedLock(client, name, namespace=zkfence_namespace)
            lock.acquire().release()  # start the heartbeat
            time.sleep(timeout / 6 * phase / phases)
            with lock.acquire() as grant:
                fault = proxy.lose_reply(of(MULTI))
                assert fault.done.wait(timeout), "a heartbeat is sent"
                deadline = time.monotonic() + grant.remaining()
                eventually(
                    lambda: grant.lost.is_set() or time.monotonic() + grant.remaining() > deadline + timeout / 12,
                    "later heartbeats extend the deadline",
                )
                grant.check()
                assert nodes.contenders(name) == [grant.path]

    holding = [in_background(lambda phase=phase: hold(phase)) for phase in range(phases)]  # type: ignore[misc]
    for each in holding:
        each.result()


@pytest.mark.slow
def test_node_of_previous_session_does_not_grant_lock(
    proxy: Proxy, proxied_zk: zkfence.Client, lock: FencedLock, nodes: Nodes
) -> None:
    """The server misses the close request, so it lists the old session's node until that session expires."""
    with zkfence.connect(proxy.address, session_timeout=2.0) as client:
        lock = FencedLock(client, "a", namespace=lock._layout.namespace)
        old = lock.acquire()
        session = client.client_id
        fault = proxy.lose_request(of(CLOSE))
        client.stop()
        assert fault.done.is_set()
        client.start()
        assert client.client_id != session
        assert nodes.contenders("a") == [old.path], "the old node still exists"
        with pytest.raises(LockLost):
            old.check()
        assert lock.try_acquire() is None
        with lock.acquire(timeout=60) as new:
            assert new.token > old.token
            assert nodes.contenders("a") == [new.path] != [old.path]
            old.release()
            assert nodes.contenders("a") == [new.path]


@pytest.mark.slow
def test_waiter_paused_beyond_session_timeout_requeues(
    lock: FencedLock, other: FencedLock, other_zk: zkfence.Client, nodes: Nodes, zkfence_ensemble: LocalEnsemble,
    zkfence_namespace: str,
) -> None:  # fmt: skip
    first = lock.acquire()
    command = [sys.executable, str(WAITING_PROCESS), zkfence_ensemble.hosts, zkfence_namespace, "1.5"]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process,
        Zombie(process) as zombie,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        dead = zombie.pause_past_session(other_zk, waiting("a", namespace=zkfence_namespace))
        first.release()  # the paused waiter misses its turn
        second = other.acquire(timeout=60)
        zombie.resume()
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter requeues")
        assert nodes.contenders("a")[0] == second.path
        second.release()
        granted = json.loads(process.stdout.readline())
        assert granted["token"] > second.token > first.token
        assert [granted["path"]] == nodes.contenders("a") != [dead]
        stat = other_zk.exists(granted["path"])
        assert stat is not None
        assert stat.ephemeralOwner == granted["session"], "the node belongs to the new session"
        process.stdin.close()
        assert process.wait(60) == 0


@pytest.mark.slow
def test_grants_survive_leader_crash(ensemble3: LocalEnsemble, zkfence_namespace: str) -> None:
    leader = ensemble3.leader()
    addresses = [leader.address, *(node.address for node in ensemble3.nodes if node is not leader)]
    with (
        zkfence.connect(",".join(addresses), session_timeout=10.0, randomize_hosts=False) as of_leader,
        zkfence.connect(",".join(reversed(addresses)), session_timeout=10.0, randomize_hosts=False) as of_follower,
    ):
        grants = [
            FencedLock(client, name, namespace=zkfence_namespace).acquire()
            for client, name in ((of_leader, "a"), (of_follower, "b"))
        ]
        tokens = [grant.token for grant in grants]
        leader.kill()
        ensemble3.wait_for_quorum()
        with ensemble3.client() as zk, zkfence.connect(ensemble3.hosts) as rival:
            zk.sync("/")
            for grant in grants:
                assert FencedLock(rival, grant.lock_name, namespace=zkfence_namespace).try_acquire() is None
                assert not grant.lost.wait(0.5)
                grant.check()
            assert [grant.token for grant in grants] == tokens
            for grant in grants:
                grant.release()
                later = FencedLock(rival, grant.lock_name, namespace=zkfence_namespace).acquire(timeout=60)
                assert later.token > grant.token
                later.release()
    leader.restart()
    leader.wait_until_serving()
