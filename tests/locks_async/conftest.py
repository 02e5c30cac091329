"""Fixtures for the asyncio lock tests. Each async test runs in a new event loop."""

import asyncio
import inspect
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

import zkfence
from tests.tools import waiting
from zkfence.aio import FencedLock
from zkfence.testing import LocalEnsemble


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames}
    asyncio.run(pyfuncitem.obj(**arguments))
    return True


@pytest.fixture(scope="session")
def zkfence_ensemble() -> Iterator[LocalEnsemble]:
    """Yield a dedicated server, because these tests pause it. It skips fsync to handle many waiters quickly."""
    with LocalEnsemble(durable=False) as ensemble:
        yield ensemble


@pytest.fixture
def connect(zkfence_ensemble: LocalEnsemble) -> Iterator[Callable[..., zkfence.Client]]:
    """Yield a factory for clients, which are closed after the test."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(
            zkfence.connect(zkfence_ensemble.hosts, **{"session_timeout": 30.0, **options})
        )


@pytest.fixture
def zk(connect: Callable[..., zkfence.Client]) -> zkfence.Client:
    return connect()


@pytest.fixture
def other_zk(connect: Callable[..., zkfence.Client]) -> zkfence.Client:
    return connect()


@pytest.fixture
def lock(zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    return FencedLock(zk, "a", namespace=zkfence_namespace)


@pytest.fixture
def other(other_zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    """Return the same lock as the ``lock`` fixture, on a different session."""
    return FencedLock(other_zk, "a", namespace=zkfence_namespace)


class Nodes:
    """Inspects the contender nodes of a namespace directly in ZooKeeper."""

    def __init__(self, zk: KazooClient, namespace: str) -> None:
        self._zk = zk
        self._locks = f"{namespace}/locks"

    def paths(self) -> list[str]:
        """Return the paths of all contenders of all locks in the namespace, including semaphore slots."""
        found: list[str] = []
        with suppress(NoNodeError):
            for name in self._zk.get_children(self._locks):
                for epoch in self._zk.get_children(f"{self._locks}/{name}"):
                    counter = f"{self._locks}/{name}/{epoch}"
                    found += [f"{counter}/{contender}" for contender in sorted(self._zk.get_children(counter))]
        return found

    async def count(self) -> int:
        return len(await asyncio.to_thread(self.paths))

    async def wait_for(self, number: int) -> None:
        """Wait until there are exactly ``number`` contenders."""
        await eventually(lambda: len(self.paths()) == number, f"{number} contenders")

    async def wait_for_at_least(self, number: int) -> None:
        """Wait until there are at least ``number`` contenders."""
        await eventually(lambda: len(self.paths()) >= number, f"{number} contenders")


@pytest.fixture
def nodes(connect: Callable[..., zkfence.Client], zkfence_namespace: str) -> Nodes:
    return Nodes(connect(), zkfence_namespace)


async def eventually(condition: Callable[[], bool], what: str) -> None:
    """Wait until ``condition`` is true. It is polled in a thread, so it may block."""
    await asyncio.to_thread(waiting.eventually, condition, what)


class CancelAt[T](Coroutine[Any, Any, T]):
    """A coroutine wrapper that cancels its task at the ``point``-th suspension (counting from 1).

    If ``late`` is true, the task is cancelled in the loop iteration in which the awaited result arrives. If it is
    false, the task is cancelled while it is still waiting.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T], point: int, *, late: bool) -> None:
        self._coroutine = coroutine
        self._point = point
        self._late = late
        self.waits = 0

    @property
    def happened(self) -> bool:
        return self.waits >= self._point

    def send(self, value: Any) -> Any:
        if self._late and self.waits == self._point:
            self._point = 0
            return self._coroutine.throw(asyncio.CancelledError())
        waits_for = self._coroutine.send(value)
        self.waits += 1
        task = asyncio.current_task()
        if not self._late and self.waits == self._point and task is not None:
            asyncio.get_running_loop().call_soon(task.cancel)
        return waits_for

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        raise NotImplementedError("to be run as a task")


class StallMonitor:
    """An async context manager that measures the longest stall of the event loop."""

    def __init__(self) -> None:
        self.longest = 0.0

    async def __aenter__(self) -> StallMonitor:
        self._task = asyncio.create_task(self._tick())
        return self

    async def __aexit__(self, *error: object) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    async def _tick(self) -> None:
        before = time.monotonic()
        while True:
            await asyncio.sleep(0.005)
            now = time.monotonic()
            self.longest, before = max(self.longest, now - before), now
