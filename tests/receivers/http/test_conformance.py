"""Conformance tests for HttpReceiver, with a file store behind the gateway."""

import contextlib
import functools
import os
import resource as limits
from collections.abc import Callable, Iterator
from typing import ClassVar

import pytest

from tests.receivers.files.test_conformance import FileHarness
from tests.receivers.tools.variant import Variant
from tests.tools.gateway_server import LocalGateways
from zkfence_receivers import HttpReceiver
from zkfence_receivers.conformance import HOOKS, Harness

UNSUPPORTED_HOOKS = {
    "change": "a gateway passes single requests on",
    "plant_older_mark": "there has been no earlier format",
    "resets": "marks are reset where the store is",
}


class GatewayHarness(FileHarness):
    lacks: ClassVar = UNSUPPORTED_HOOKS

    def __init__(self, server: LocalGateways) -> None:
        self._server, self._name = server, f"kit-{os.urandom(6).hex()}"
        super().__init__(server.store(self._name), xattrs=True)
        server.store(self._name).mkdir()

    def open(self) -> HttpReceiver:  # type: ignore[override]
        return self.opener()()

    def opener(self) -> Callable[[], HttpReceiver]:  # type: ignore[override]
        return functools.partial(HttpReceiver, self._server.url(self._name))

    def restart(self) -> None:
        self._server.kill()
        self._server.restart()

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        pid = self._server.pid
        before = limits.prlimit(pid, limits.RLIMIT_FSIZE)
        limits.prlimit(pid, limits.RLIMIT_FSIZE, (100_000, before[1]))  # makes a large write fail midway
        try:
            yield
        finally:
            limits.prlimit(pid, limits.RLIMIT_FSIZE, before)


@pytest.fixture(scope="module")
def server() -> Iterator[LocalGateways]:
    with LocalGateways() as server:
        yield server


@pytest.mark.slow
class TestHttp(Variant):
    required = HOOKS.keys() - UNSUPPORTED_HOOKS.keys()

    @pytest.fixture
    def harness(self, server: LocalGateways) -> Harness:
        return GatewayHarness(server)
