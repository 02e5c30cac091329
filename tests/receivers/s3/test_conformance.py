"""Conformance tests for S3Receiver on SeaweedFS and moto."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import boto3
import pytest
from botocore.config import Config

from tests.receivers.tools.bucket_harness import BucketHarness
from zkfence_receivers import S3Receiver
from zkfence_receivers.conformance import HOOKS, Harness, ReceiverConformance
from zkfence_receivers.testing import LocalMoto, LocalS3

from .tools.wire import Wire, error_response

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

pytestmark = pytest.mark.long  # takes minutes: thousands of requests of at least 10 ms each


class ClientOwningReceiver(S3Receiver):
    """Receiver that creates its own client and closes it."""

    def __init__(self, url: str, bucket: str, prefix: str) -> None:
        self.client: S3Client = boto3.client(
            "s3",
            endpoint_url=url,
            aws_access_key_id="local",
            aws_secret_access_key="local",
            region_name="us-east-1",
            config=Config(s3={"addressing_style": "path"}),
        )
        # Skip the store probe, which is tested separately.
        super().__init__(self.client, bucket, prefix=prefix, durability="asserted")

    def close(self) -> None:
        self.client.close()


class S3Harness(BucketHarness):
    def __init__(self, server: LocalS3 | LocalMoto) -> None:
        super().__init__()
        self._server = server
        self._client = server.client()
        self._opened: list[ClientOwningReceiver] = []

    def close(self) -> None:
        self._client.close()

    def open(self) -> S3Receiver:
        self._opened.append(self.opener()())
        return self._opened[-1]

    def opener(self) -> Callable[[], ClientOwningReceiver]:
        return functools.partial(ClientOwningReceiver, self._server.url, self._server.bucket, self.prefix)

    def get(self, key: str) -> bytes | None:
        try:
            with contextlib.closing(self._client.get_object(Bucket=self._server.bucket, Key=key)["Body"]) as body:
                return body.read()
        except self._client.exceptions.NoSuchKey:
            return None

    def put(self, key: str, data: bytes) -> None:
        self._client.put_object(Bucket=self._server.bucket, Key=key, Body=data)

    def delete(self, key: str) -> None:
        self._client.delete_object(Bucket=self._server.bucket, Key=key)

    def keys(self, prefix: str) -> Sequence[str]:
        listed = self._client.list_objects_v2(Bucket=self._server.bucket, Prefix=prefix)
        return [entry["Key"] for entry in listed.get("Contents", [])]

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for receiver in self._opened:
                wire = stack.enter_context(contextlib.closing(Wire(receiver.client)))
                full = [lambda _: error_response(507, "InsufficientStorage")] * 100
                stack.enter_context(wire.intercept("PutObject", f"/{resource}/body/", *full))
            yield


class DurableHarness(S3Harness):
    def restart(self) -> None:
        self._server.kill()
        self._server.restart()


class Slow(ReceiverConformance):
    """Conformance settings for slow stores: longer races, and fewer pauses and kills."""

    seconds = 6.0
    stops = 8
    kills = 1


@pytest.fixture(scope="module")
def server() -> Iterator[LocalS3]:
    with LocalS3() as server:  # a dedicated server, because the tests kill it
        yield server


class TestSeaweedFS(Slow):
    required = HOOKS.keys() - BucketHarness.lacks.keys()

    @pytest.fixture
    def harness(self, server: LocalS3) -> Iterator[Harness]:
        with contextlib.closing(DurableHarness(server)) as harness:
            yield harness


class TestMoto(Slow):
    required = HOOKS.keys() - BucketHarness.lacks.keys() - {"restart"}

    @pytest.fixture
    def harness(self, zkfence_moto: LocalMoto) -> Iterator[Harness]:
        with contextlib.closing(S3Harness(zkfence_moto)) as harness:
            yield harness
