"""Tests for ``max_hold`` on the asyncio locks."""

import asyncio

import pytest

import zkfence
from tests.tools.waiting import TIMEOUT
from zkfence.aio import FencedLock, FencedLocks, Leadership


async def test_hung_task_is_notified_and_gives_way(zk, other, zkfence_namespace):
    async with FencedLocks(zk, ["a", "b"], namespace=zkfence_namespace, max_hold=0.05) as grants:
        lost = grants["a"].lost
        async with other.acquire(timeout=TIMEOUT):
            assert lost.is_set()
            with pytest.raises(zkfence.LockLost, match="max_hold"):
                grants.check()


async def test_lock_is_freed_while_the_event_loop_is_blocked(zk, other_zk, zkfence_namespace):
    async with FencedLock(zk, "a", namespace=zkfence_namespace, max_hold=0.05) as grant:
        zkfence.FencedLock(other_zk, "a", namespace=zkfence_namespace).acquire(timeout=TIMEOUT).release()
        with pytest.raises(zkfence.LockLost, match="max_hold"):
            grant.check()


async def test_limit_cancels_a_term(zk, zkfence_namespace):
    leadership = Leadership(FencedLock(zk, "a", namespace=zkfence_namespace, max_hold=0.05))
    async with asyncio.timeout(TIMEOUT):
        async for term in leadership:
            async with term:
                await asyncio.Event().wait()
            leadership.stop()
