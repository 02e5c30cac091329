"""Tests for the asyncio-specific behavior of `FencedLocks`."""

import asyncio
import random

import pytest

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import TIMEOUT
from zkfence import LockTimeout, NoAnswer
from zkfence.aio import FencedLock, FencedLocks

from .conftest import CancelAt, Nodes


@pytest.fixture
def locks(zk: zkfence.Client, zkfence_namespace: str) -> FencedLocks:
    return FencedLocks(zk, ["b", "a"], namespace=zkfence_namespace)


async def test_any_name_order_is_deadlock_free(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    holders = Holders()

    async def work(worker: int) -> None:
        rng = random.Random(worker)
        for _ in range(5):
            names = rng.sample("abcd", rng.choice([2, 3]))
            locks = FencedLocks((zk, other_zk)[worker % 2], names, namespace=zkfence_namespace)
            async with locks.acquire(timeout=TIMEOUT) as grants:
                assert list(grants) == names
                await holders.work_async(*grants.values())

    async with asyncio.TaskGroup() as group:
        for worker in range(8):
            group.create_task(work(worker))
    holders.check()


async def test_failed_acquire_releases_other_locks(
    locks: FencedLocks, lock: FencedLock, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    async with FencedLock(other_zk, "b", namespace=zkfence_namespace):
        assert await locks.try_acquire() is None
        async with asyncio.timeout(TIMEOUT):
            while True:  # on a busy machine, the deadline can pass before ZooKeeper responds or 'a' is granted
                with pytest.raises(LockTimeout) as caught:
                    await locks.acquire(timeout=0.5)
                if "'b'" in str(caught.value) and not isinstance(caught.value, NoAnswer):
                    break
        free = await lock.try_acquire()
        assert free is not None
        await free.release()
    async with locks as grants:
        grants.check()


@pytest.mark.parametrize("late", [False, True], ids=["while waiting", "on response"])
async def test_cancellation_at_any_await_leaves_no_node(locks: FencedLocks, nodes: Nodes, late: bool) -> None:
    async def enter() -> None:
        async with locks:
            pass

    await enter()
    cancelled, point = 0, 1
    for _ in range(100):
        interrupted = CancelAt(enter(), point, late=late)
        try:
            await asyncio.create_task(interrupted)
        except asyncio.CancelledError:
            cancelled += 1
        await nodes.wait_for(0)
        if interrupted.happened:
            point += 1
        elif cancelled >= 4:  # one acquire and one release for each of the two locks
            break
        # In the remaining case, a response was ready and it suspended less often. Retry the same point.
    assert cancelled >= 4
