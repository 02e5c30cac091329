"""Conformance tests for ObjectStoreReceiver on obstore's MemoryStore, Azurite and a fake Google Cloud Storage."""

import functools
from collections.abc import Callable, Iterator

import pytest

pytest.importorskip("obstore", exc_type=ImportError)

from obstore.store import MemoryStore

from zkfence_receivers import ObjectStoreReceiver
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance

from ..tools.variant import Variant
from .tools.azurite import Azurite, azure_store
from .tools.google import FakeGcs, google, google_store
from .tools.harness import ObstoreHarness

REQUIRED = HOOKS.keys() - ObstoreHarness.lacks.keys() - {"restart"}


def open_azure(port: int, prefix: str) -> ObjectStoreReceiver:
    return ObjectStoreReceiver(azure_store(port), prefix=prefix, durability="asserted")


class AzuriteHarness(ObstoreHarness):
    def __init__(self, server: Azurite) -> None:
        super().__init__(server.store())
        self._port = server.port

    def opener(self) -> Callable[[], ObjectStoreReceiver]:
        return functools.partial(open_azure, self._port, self.prefix)


def open_google(port: int, prefix: str) -> ObjectStoreReceiver:
    return ObjectStoreReceiver(google_store(port), prefix=prefix, durability="asserted")


class GoogleHarness(ObstoreHarness):
    def __init__(self, server: FakeGcs) -> None:
        super().__init__(server.store())
        self._port = server.server_port

    def opener(self) -> Callable[[], ObjectStoreReceiver]:
        return functools.partial(open_google, self._port, self.prefix)


class TestMemoryStore(ReceiverConformance):
    required = REQUIRED - {"opener"}  # a MemoryStore cannot be shared between processes

    @pytest.fixture
    def harness(self) -> Harness:
        return ObstoreHarness(MemoryStore())


@pytest.mark.long  # takes several minutes
class TestAzurite(ReceiverConformance):
    required = REQUIRED
    seconds = 6.0
    stops = 8
    kills = 1

    @pytest.fixture
    def harness(self, azurite: Azurite) -> Harness:
        return AzuriteHarness(azurite)


@pytest.mark.slow
class TestGoogle(Variant):
    required = REQUIRED

    @pytest.fixture
    def harness(self) -> Iterator[Harness]:
        with google() as server:
            yield GoogleHarness(server)
