"""Tests with thousands of tasks on one session: FIFO order, bounded threads, and no event loop stalls."""

import asyncio
import gc
import socket
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

from tests.locks.conftest import break_connection, watched_by
from tests.tools.tiers import slow
from zkfence import LockTimeout
from zkfence._core._operations import Children, Listing, Multi, Operation
from zkfence._core._ordering import ContenderOrder
from zkfence._session._driver_async import Driver
from zkfence._session._held_locks import HeldLocks
from zkfence._session._kazoo import BatchResponse, KazooAdapter
from zkfence._session._request_limit import LIMIT, RequestLimit
from zkfence._session._session import Session
from zkfence.aio import FencedLock, FencedReadLock, Grant
from zkfence.testing import LocalEnsemble

from .conftest import Nodes, StallMonitor, eventually

PAUSE = 20.0  # seconds until a paused server is resumed if the event loop is blocked
STALL = 10.0  # longest tolerated event loop stall in seconds; must be well below PAUSE


def threads() -> int:
    """Return the number of threads, excluding the asyncio executor threads that the tests use."""
    return sum(not thread.name.startswith("asyncio_") for thread in threading.enumerate())


@asynccontextmanager
async def paused_server(ensemble: LocalEnsemble, client: KazooClient) -> AsyncIterator[None]:
    """Pause the server and shrink the send buffer, so that kazoo's connection thread soon blocks on writes."""
    connection = client._connection
    connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)  # type: ignore[attr-defined]
    (server,) = ensemble.nodes
    # Resume from a timer thread, because a blocked event loop could never do it.
    resumption = threading.Timer(PAUSE, server.resume)
    server.pause()
    resumption.start()
    try:
        yield
    finally:
        resumption.cancel()
        resumption.join()
        server.resume()


async def start(lock: FencedLock, number: int, timeout: float) -> list[asyncio.Task[Grant]]:
    """Start ``number`` acquiring tasks, yielding to the event loop after every 100."""
    tasks = []
    for _ in range(number):
        tasks.append(asyncio.create_task(lock.acquire(timeout=timeout)))
        if len(tasks) % 100 == 0:
            await asyncio.sleep(0)
    return tasks


@pytest.mark.slow
async def test_waiters_are_served_in_order_without_threads_or_stalls(
    zkfence_zk: KazooClient, zkfence_namespace: str, zkfence_ensemble: LocalEnsemble, nodes: Nodes
) -> None:
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    served: list[int] = []
    tokens: list[int] = []
    most = 0

    async def wait(number: int) -> None:
        nonlocal most
        async with lock as grant:
            served.append(number)
            tokens.append(grant.token)
            most = max(most, threads())

    async with asyncio.TaskGroup() as group, lock:
        before = threads()
        for number in range(400):
            group.create_task(wait(number))
        await nodes.wait_for(401)
        assert threads() <= before + 1  # a background thread starts once the lock is held for over a second
        async with paused_server(zkfence_ensemble, zkfence_zk), StallMonitor() as monitor:
            lookups = [asyncio.create_task(lock.holder()) for _ in range(300)]
            await asyncio.sleep(1.5)
            for task in lookups:
                task.cancel()
            await asyncio.gather(*lookups, return_exceptions=True)
        assert not served
    assert monitor.longest < STALL
    assert served == list(range(400))
    assert tokens == sorted(tokens)
    assert most <= before + 1


@pytest.mark.slow
async def test_plain_kazoo_client_does_not_block_loop_on_hung_server(
    zkfence_zk: KazooClient, zkfence_namespace: str, zkfence_ensemble: LocalEnsemble, nodes: Nodes
) -> None:
    """kazoo's wakeup pipe holds about 270 requests. Sending one more would block the event loop."""
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    async with lock:
        async with paused_server(zkfence_ensemble, zkfence_zk), StallMonitor() as monitor:
            results = await asyncio.gather(*await start(lock, 2000, timeout=1.5), return_exceptions=True)
        assert all(isinstance(result, LockTimeout) for result in results)
        await nodes.wait_for(1)
        await eventually(lambda: not RequestLimit.of(lock._session)._in_use, "every response has arrived")
    assert monitor.longest < STALL


@pytest.mark.slow
async def test_full_wakeup_pipe_does_not_block_event_loop(
    zkfence_zk: KazooClient, zkfence_namespace: str, zkfence_ensemble: LocalEnsemble, nodes: Nodes
) -> None:
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    async with lock:
        async with paused_server(zkfence_ensemble, zkfence_zk), StallMonitor() as monitor:
            stuck = [zkfence_zk.get_async("/" + "x" * 900_000)]  # larger than the kernel's socket buffer
            stuck += [zkfence_zk.get_async("/x") for _ in range(200)]
            tasks = await start(lock, 500, timeout=1.5)
            await asyncio.gather(*tasks, return_exceptions=True)
        await eventually(lambda: all(request.ready() for request in stuck), "the others' requests are answered")
        await nodes.wait_for(1)
    assert monitor.longest < STALL


@pytest.mark.slow
async def test_simultaneous_waiters_cause_no_thundering_herd(
    zkfence_zk: KazooClient, zkfence_namespace: str, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All waiters predict the same node name and watch it, so its deletion could wake them all."""
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    sent: list[Operation] = []
    send = KazooAdapter.send

    def record(kazoo: KazooAdapter, operations: Sequence[Operation], *arguments: Any) -> BatchResponse:
        sent.extend(operations)
        return send(kazoo, operations, *arguments)

    async def use() -> None:
        async with lock:
            pass

    async with asyncio.TaskGroup() as group, lock:
        for _ in range(200):
            group.create_task(use())
        await nodes.wait_for(201)
        monkeypatch.setattr(KazooAdapter, "send", record)
    # listing is cheaper when few waiters remain
    assert sum(isinstance(operation, Children) for operation in sent) <= 40


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch, zkfence_namespace: str) -> list[Operation]:
    """Record the requests sent for this test's namespace."""
    sent: list[Operation] = []
    request = KazooAdapter._request

    def record(kazoo: KazooAdapter, operation: Operation, acl: Any) -> object:
        if zkfence_namespace in repr(operation):
            sent.append(operation)
        return request(kazoo, operation, acl)

    monkeypatch.setattr(KazooAdapter, "_request", record)
    return sent


def listings() -> int:
    """Return the number of `Listing` objects in memory."""
    gc.collect()  # replies and their batch form a reference cycle
    return sum(type(each) is Listing for each in gc.get_objects())


async def use(lock: Any) -> None:
    async with lock:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("kind", [FencedLock, FencedReadLock])
async def test_new_waiters_share_get_children_requests(
    zkfence_zk: KazooClient, zkfence_namespace: str, nodes: Nodes, requests: list[Operation], kind: Any
) -> None:
    before = listings()
    async with asyncio.TaskGroup() as group, FencedLock(zkfence_zk, "a", namespace=zkfence_namespace) as grant:
        for _ in range(100):
            group.create_task(use(kind(zkfence_zk, "a", namespace=zkfence_namespace)))
        await nodes.wait_for_at_least(101)
        await eventually(lambda: listings() <= before, "waiters retain no listing")
        counter = Children(grant.path.rpartition("/")[0], shared=True)
    assert requests.count(counter) < 50


async def until_watched(client, waiters):
    """Wait until each of the ``waiters`` watches its own node, which it does last before it sleeps."""
    await eventually(lambda: len(watched_by(client)) > waiters, "the waiters have set their watches")


async def reconnect(client):
    session = Session.of(client)
    connection = session.connection
    break_connection(client)
    await eventually(lambda: session.connection != connection and client.connected, "the client has reconnected")


@pytest.mark.parametrize("client_fixture", ["zk", *slow("zkfence_zk")])
async def test_disconnect_does_not_wake_all_waiters_for_every_watch(
    request, client_fixture, other, zkfence_namespace, monkeypatch
):
    """kazoo reports a disconnect once for every watch. With thousands of waiters, the client could not reconnect."""
    client, waiters, wakeups, changed = request.getfixturevalue(client_fixture), 20, [], Driver.changed

    def count(driver, path, departure=None):
        wakeups.append(path)
        changed(driver, path, departure)

    monkeypatch.setattr(Driver, "changed", count)
    async with asyncio.TaskGroup() as group, other, FencedLock(client, "held", namespace=zkfence_namespace) as held:
        for _ in range(waiters):
            group.create_task(use(FencedLock(client, "a", namespace=zkfence_namespace)))
        await until_watched(client, waiters)
        for _ in range(2):
            wakeups.clear()
            await reconnect(client)
            await until_watched(client, waiters)
            assert waiters <= wakeups.count("") <= 5 * waiters
        held.check()


@pytest.mark.slow
async def test_waiting_readers_do_not_sort_an_unchanged_queue_repeatedly(
    zk, other, zkfence_namespace, requests, monkeypatch
):
    waiters, sorts, sort = 3 * LIMIT, [], ContenderOrder.__init__
    async with asyncio.TaskGroup() as group, other:
        for _ in range(waiters):
            group.create_task(use(FencedReadLock(zk, "a", namespace=zkfence_namespace)))
        await until_watched(zk, waiters)
        monkeypatch.setattr(ContenderOrder, "__init__", lambda *arguments: sorts.append(sort(*arguments)))
        requests.clear()
        await reconnect(zk)
        await until_watched(zk, waiters)
        assert sum(isinstance(each, Children) for each in requests) >= 3
        assert len(sorts) <= 1


@pytest.mark.slow
async def test_concurrent_creation_of_locks_rarely_conflicts(
    zkfence_zk: KazooClient, zkfence_namespace: str, requests: list[Operation]
) -> None:
    await use(FencedLock(zkfence_zk, "a", namespace=zkfence_namespace))
    requests.clear()
    await asyncio.gather(*(use(FencedLock(zkfence_zk, f"b{n}", namespace=zkfence_namespace)) for n in range(100)))
    openings = [each for each in requests if isinstance(each, Multi) and len(each.operations) > 1]
    assert len(openings) < 150  # each conflict adds a retry to the 100 transactions


async def test_request_limit_serves_woken_task_before_new_task() -> None:
    session = Session.of(client := KazooClient("127.0.0.1:1"))
    limit = RequestLimit.of(session)
    reserved: list[str] = []

    async def reserve(name: str) -> None:
        await Driver(session, None)._reserve(3)
        reserved.append(name)

    full = limit.enter(LIMIT, lambda: None)
    first = asyncio.create_task(reserve("first"))
    await asyncio.sleep(0)
    limit.leave(full)  # frees capacity for both tasks and wakes the first
    await asyncio.gather(asyncio.create_task(reserve("newcomer")), first)
    assert reserved == ["first", "newcomer"]
    client.close()


def test_request_limit_serves_locks_round_robin() -> None:
    limit = RequestLimit()
    full = limit.enter(LIMIT, lambda: None)
    sent: list[str] = []
    reservations = {
        name: limit.enter(LIMIT, partial(sent.append, name), name[0]) for name in ("a1", "a2", "a3", "b1", "c1", "b2")
    }
    limit.leave(full)
    while len(sent) < len(reservations):
        limit.leave(reservations[sent[-1]])
    assert sent == ["a1", "b1", "c1", "a2", "b2", "a3"]


async def test_free_lock_is_not_delayed_by_contended_lock(
    zkfence_zk: KazooClient, zkfence_namespace: str, requests: list[Operation]
) -> None:
    crowded, free = (FencedLock(zkfence_zk, name, namespace=zkfence_namespace) for name in ("a", "b"))
    await use(crowded)
    await use(free)
    limit = RequestLimit.of(crowded._session)
    full = limit.enter(LIMIT, lambda: None)
    requests.clear()
    async with asyncio.TaskGroup() as group:
        for lock in [*[crowded] * 40, free]:
            group.create_task(use(lock))
        await eventually(lambda: sum(map(len, limit._waiting.values())) == 41, "all wait for room")
        limit.leave(full)
    assert [free._lock_path in repr(each) for each in requests].index(True) < 40


async def test_requests_in_flight_stay_within_limit(
    zkfence_zk: KazooClient, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    limit = RequestLimit.of(lock._session)
    most = 0
    enter = limit.enter

    def watch(requests: int, ring: Any, lock: str) -> object:
        nonlocal most
        slot = enter(requests, ring, lock)
        most = max(most, limit._in_use)
        return slot

    async with lock:
        monkeypatch.setattr(limit, "enter", watch)
        assert not any(await asyncio.gather(*(lock.try_acquire() for _ in range(100))))
    assert LIMIT / 2 < most <= LIMIT
    await eventually(lambda: limit._in_use == 0, "all capacity is released")  # by kazoo's connection thread


@pytest.mark.slow
async def test_repeated_acquisition_leaks_no_resources(zkfence_zk: KazooClient, zkfence_namespace: str) -> None:
    lock = FencedLock(zkfence_zk, "a", namespace=zkfence_namespace)
    session = lock._session
    held = HeldLocks.of(session)

    async def cycle(times: int) -> None:
        for _ in range(times):
            async with lock:
                pass

    def sizes() -> list[int]:
        watches = sum(len(watchers) for watchers in zkfence_zk._data_watchers.values())  # type: ignore[attr-defined]
        return [
            threads(), watches, len(list(Path("/dev/fd").iterdir())),
            len(zkfence_zk.state_listeners), len(session.watches._subscribers), len(held._by_path), len(held._by_owner),  # type: ignore[attr-defined]
        ]  # fmt: skip

    await cycle(20)
    before = await asyncio.to_thread(sizes)
    before[2] += 1  # kazoo opens a temporary file descriptor for each select()
    await asyncio.gather(*(asyncio.create_task(cycle(10)) for _ in range(20)))
    await eventually(
        lambda: all(now <= then for now, then in zip(sizes(), before, strict=True)), f"{before}, {sizes()}"
    )
