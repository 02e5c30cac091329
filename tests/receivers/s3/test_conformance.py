"""Conformance tests for S3Receiver on SeaweedFS and moto."""

import contextlib
from collections.abc import Iterator

import pytest

from zkfence_receivers.conformance import Harness
from zkfence_receivers.testing import LocalMoto, LocalS3

from .tools.harness import DurableHarness, S3Harness, Slow

pytestmark = pytest.mark.long  # takes minutes: thousands of requests of at least 10 ms each


@pytest.fixture(scope="module")
def server() -> Iterator[LocalS3]:
    with LocalS3() as server:  # a dedicated server, because the tests kill it
        yield server


class TestSeaweedFS(Slow):
    @pytest.fixture
    def harness(self, server: LocalS3) -> Iterator[Harness]:
        with contextlib.closing(DurableHarness(server)) as harness:
            yield harness


class TestMoto(Slow):
    required = Slow.required - {"restart"}

    @pytest.fixture
    def harness(self, zkfence_moto: LocalMoto) -> Iterator[Harness]:
        with contextlib.closing(S3Harness(zkfence_moto)) as harness:
            yield harness
