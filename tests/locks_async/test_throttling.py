"""Tests that asyncio locks retry requests that an overloaded server rejects."""

import asyncio

import zkfence
from tests.tools.busy import BusyLink
from tests.tools.proxy import Proxy
from zkfence.aio import FencedLock
from zkfence.testing import LocalEnsemble

from .conftest import Nodes


async def test_throttled_requests_are_retried(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, nodes: Nodes
) -> None:
    with (
        Proxy(zkfence_ensemble.nodes[0].address, BusyLink) as proxy,
        zkfence.connect(proxy.address, session_timeout=30.0) as client,
    ):
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        async with lock.acquire(timeout=60) as first:
            waiting = asyncio.create_task(lock.acquire(timeout=60))
            await nodes.wait_for(2)
        async with await waiting as second:
            assert second.token > first.token
        await nodes.wait_for(0)
