"""Tests for asyncio `Leadership`, which cancels only the leader's work when a term ends."""

import asyncio
from collections.abc import Callable

import pytest

import zkfence
from zkfence import GrantReleased
from zkfence.aio import FencedLock, Leadership
from zkfence.testing import LocalEnsemble

from .conftest import Nodes


async def test_work_is_cancelled_on_lock_loss_and_stop(lock: FencedLock, other_zk: zkfence.Client) -> None:
    leadership = Leadership(lock)
    tokens = []
    async for term in leadership:
        async with term as grant, asyncio.TaskGroup() as group:
            tokens.append(grant.token)
            group.create_task(asyncio.Event().wait())
            if len(tokens) == 1:
                await asyncio.to_thread(other_zk.delete, grant.path)
            else:
                leadership.stop()
        with pytest.raises(GrantReleased):  # released when the block exits, not at the next iteration
            grant.check()
    assert len(tokens) == 2
    assert tokens[0] < tokens[1]
    assert await lock.holder() is None


@pytest.mark.slow
async def test_outage_ends_term_and_new_term_follows(
    connect: Callable[..., zkfence.Client], zkfence_ensemble: LocalEnsemble, zkfence_namespace: str
) -> None:
    (server,) = zkfence_ensemble.nodes
    lock = FencedLock(connect(session_timeout=4.0), "a", namespace=zkfence_namespace)
    tokens = []
    async for term in Leadership(lock):
        async with term as grant:
            tokens.append(grant.token)
            if len(tokens) == 2:
                break
            server.pause()
            try:
                await asyncio.Event().wait()
            finally:
                server.resume()
    assert tokens[0] < tokens[1]


async def test_setting_until_event_stops_waiting_for_leadership(
    lock: FencedLock, other: FencedLock, nodes: Nodes
) -> None:
    stopping = asyncio.Event()
    async with lock as grant:
        standing_by = asyncio.create_task(anext(aiter(Leadership(other, until=stopping)), None))
        await nodes.wait_for(2)
        stopping.set()
        assert await asyncio.wait_for(standing_by, 60) is None
        await nodes.wait_for(1)  # a cancelled waiter's node is deleted in the background
        assert nodes.paths() == [grant.path]


async def test_error_or_cancellation_propagates_and_releases_lock(lock: FencedLock, nodes: Nodes) -> None:
    async def lead(error: BaseException) -> None:
        async for term in Leadership(lock):
            async with term:
                raise error

    for error in (TimeoutError("of the work"), asyncio.CancelledError()):
        with pytest.raises(type(error)):
            await lead(error)
        assert await lock.holder() is None

    async for _ in Leadership(lock):  # the term is never entered with `async with`
        break
    await nodes.wait_for(0)
