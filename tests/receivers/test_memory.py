"""Conformance tests for MemoryReceiver, sync and async."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import ClassVar

import pytest

from tests.receivers.tools.variant import Variant
from zkfence_receivers import MemoryReceiver, StoreFailed, aio
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance

IN_PROCESS_ONLY = "the store exists only in this process"
UNSUPPORTED_HOOKS = {
    **dict.fromkeys(["restart", "opener"], IN_PROCESS_ONLY),
    **dict.fromkeys(["set_mark_version", "plant_older_mark", "corrupt_mark"], "its marks are objects"),
}


class BrokenData(dict[str, bytes]):
    def __setitem__(self, resource: str, data: bytes) -> None:
        raise StoreFailed(resource, "broken")


class MemoryHarness(Harness):
    """Harness in which a single shared receiver acts as the store."""

    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self) -> None:
        self.receiver = MemoryReceiver()

    def open(self) -> MemoryReceiver | aio.Receiver:
        return self.receiver

    def data(self, resource: str) -> bytes | None:
        return self.receiver._data.get(resource)

    def plant(self, resource: str, data: bytes) -> None:
        self.receiver._data[resource] = data

    def forget(self, resource: str) -> None:
        self.receiver._marks.pop(resource, None)
        self.receiver._data.pop(resource, None)

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        self.receiver._data = BrokenData(self.receiver._data)
        try:
            yield
        finally:
            self.receiver._data = dict(self.receiver._data)

    def resets(self, resource: str) -> Sequence[str]:
        return self.receiver.resets


class AsyncHarness(MemoryHarness):
    async def open(self) -> aio.Receiver:
        return aio.in_threads(self.receiver)


class TestMemory(ReceiverConformance):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys() - {"change"}

    @pytest.fixture
    def harness(self) -> Harness:
        return MemoryHarness()


@pytest.mark.long
class TestMemoryInThreads(Variant, TestMemory):
    @pytest.fixture
    def harness(self) -> Harness:
        return AsyncHarness()
