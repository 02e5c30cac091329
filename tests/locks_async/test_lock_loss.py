"""Tests for how asyncio tasks are notified of a lost grant."""

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable
from typing import Any

import pytest

import zkfence
from tests.tools.sessions import drop_next_create, end_session
from zkfence import ForkedError, LockLost
from zkfence.aio import FencedLock, Grant
from zkfence.testing import LocalEnsemble

from .conftest import Nodes, eventually


async def test_deleted_node_sets_lost_and_runs_callbacks_on_loop(lock: FencedLock, other_zk: zkfence.Client) -> None:
    loop = asyncio.get_running_loop()
    loop.set_debug(True)  # debug mode rejects calls from other threads
    called: list[Grant] = []
    awaited = asyncio.Event()
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="")

    def callback(grant: Grant) -> None:
        assert asyncio.get_running_loop() is loop
        called.append(grant)

    async def coroutine(grant: Grant) -> None:
        assert asyncio.get_running_loop() is loop
        assert variable.get() == "as it was"
        async with lock as again:  # a callback may acquire the lock
            assert again.token > grant.token
        awaited.set()

    async with lock as grant:
        assert not grant.lost.is_set()
        grant.on_lost(callback)
        variable.set("as it was")
        grant.on_lost(coroutine)
        variable.set("later")
        waiting = asyncio.create_task(grant.lost.wait())
        await asyncio.sleep(0)
        await asyncio.to_thread(other_zk.delete, grant.path)
        await asyncio.wait_for(waiting, 60)
        with pytest.raises(LockLost, match="node was deleted"):
            grant.check()
        assert grant.remaining() == 0
        await asyncio.wait_for(awaited.wait(), 60)
        assert called == [grant]
    assert await lock.holder() is None


async def test_raise_if_lost_raises_on_exit_without_masking_errors(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, raise_if_lost=True)

    async def lose(entered: Any, error: Exception | None = None) -> None:
        async with entered as grant:
            await asyncio.to_thread(other_zk.delete, grant.path)
            await asyncio.wait_for(grant.lost.wait(), 60)
            if error is not None:
                raise error

    for enter in (lambda: lock, lambda: lock.acquire(timeout=60)):
        with pytest.raises(LockLost):
            await lose(enter())
        with pytest.raises(ZeroDivisionError):
            await lose(enter(), ZeroDivisionError())


async def test_on_lost_fires_immediately_if_already_lost(lock: FencedLock, other_zk: zkfence.Client) -> None:
    grant = await lock.acquire()
    await asyncio.to_thread(other_zk.delete, grant.path)
    await eventually(lambda: grant.remaining() == 0, "it is lost")
    assert grant.lost.is_set()
    notified: asyncio.Future[Grant] = asyncio.get_running_loop().create_future()
    grant.on_lost(notified.set_result)
    assert await asyncio.wait_for(notified, 60) is grant


async def test_failing_on_lost_callback_is_logged(
    lock: FencedLock, other_zk: zkfence.Client, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(grant: Grant) -> None:
        raise ValueError("out of luck")

    async with lock as grant:
        grant.on_lost(fail)
        await asyncio.to_thread(other_zk.delete, grant.path)
        await eventually(lambda: "on_lost callback of lock 'a' failed" in caplog.text, "the failure is logged")


async def test_on_lost_runs_if_the_worker_leaves_its_block_first(lock, other_zk):
    left, called = threading.Event(), asyncio.Event()
    async with lock as grant:
        lost = grant.lost
        grant._holding.add_loss_listener(lambda: left.wait(60))  # delays the thread that reports the loss
        grant.on_lost(lambda grant: called.set())
        await asyncio.to_thread(other_zk.delete, grant.path)
        await asyncio.wait_for(lost.wait(), 60)
        asyncio.get_running_loop().call_soon(left.set)  # runs once the release has started
    await asyncio.wait_for(called.wait(), 60)


async def test_release_does_not_set_lost(lock: FencedLock) -> None:
    called: list[Grant] = []
    grant = await lock.acquire()
    grant.on_lost(called.append)
    lost = grant.lost
    await grant.release()
    async with lock:
        assert not called
        assert not lost.is_set()


async def test_session_expiry_loses_grant_and_requeues_waiters(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes, zkfence_ensemble: LocalEnsemble
) -> None:
    async with other as held:
        waiting = asyncio.create_task(lock.acquire())
        await nodes.wait_for(2)
        other_task = asyncio.create_task(other.acquire())
        await nodes.wait_for(3)
        await asyncio.to_thread(end_session, zk, zkfence_ensemble.hosts)
        behind = held.token.sequence + 2
        await eventually(lambda: int(nodes.paths()[-1][-10:]) > behind, "the waiter has requeued")
        await nodes.wait_for(3)
    grant = await asyncio.wait_for(other_task, 60)
    assert not waiting.done()
    await grant.release()
    again = await asyncio.wait_for(waiting, 60)
    assert again.token > grant.token
    await asyncio.to_thread(end_session, zk, zkfence_ensemble.hosts)
    await asyncio.wait_for(again.lost.wait(), 60)
    await again.release()


async def test_request_dropped_with_expired_session_is_abandoned(
    lock: FencedLock, zk: zkfence.Client, zkfence_ensemble: LocalEnsemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If kazoo never completes the request, an acquire without a timeout must not hang."""
    await (await lock.acquire()).release()  # the first acquisition creates its node in a transaction instead
    lost = drop_next_create(lock._session.kazoo, monkeypatch)
    acquiring = asyncio.create_task(asyncio.wait_for(lock.acquire(), 20))
    assert await asyncio.to_thread(lost.wait, 60)
    await asyncio.to_thread(end_session, zk, zkfence_ensemble.hosts)
    await (await acquiring).release()


@pytest.mark.slow
async def test_outage_longer_than_lease_sets_lost(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, zkfence_ensemble: LocalEnsemble
) -> None:
    """The loss is signaled at the lease deadline, without waiting for the server to return."""
    lock = FencedLock(connect(session_timeout=2.0), "a", namespace=zkfence_namespace)
    async with lock as grant:
        (server,) = zkfence_ensemble.nodes
        server.pause()
        try:
            await asyncio.wait_for(grant.lost.wait(), 60)
            with pytest.raises(LockLost):
                grant.check()
        finally:
            server.resume()


def test_loss_after_loop_is_closed_is_harmless(
    lock: FencedLock, other_zk: zkfence.Client, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> Grant:
        grant = await lock.acquire()
        grant.on_lost(print)
        assert not grant.lost.is_set()
        return grant

    grant = asyncio.run(hold())
    other_zk.delete(grant.path)
    asyncio.run(eventually(lambda: grant.remaining() == 0, "it is lost"))

    async def hold_again() -> None:
        async with lock as again:
            assert again.token > grant.token

    asyncio.run(hold_again())
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork.*:DeprecationWarning")
async def test_forked_child_does_not_inherit_grant(lock: FencedLock, nodes: Nodes) -> None:
    async with lock as grant:
        child = os.fork()
        if not child:
            try:
                with pytest.raises(ForkedError):
                    grant.check()
                with pytest.raises(StopIteration):
                    grant.release().send(None)  # completes without suspending, as a no-op
                with pytest.raises(ForkedError):
                    lock.acquire().send(None)
            except BaseException:
                os._exit(1)
            os._exit(0)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        grant.check()
        assert await nodes.count() == 1
