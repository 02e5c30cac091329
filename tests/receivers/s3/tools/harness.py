"""The conformance harness for S3Receiver on any local server."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from tests.receivers.tools.bucket_harness import BucketHarness
from zkfence_receivers import S3Receiver
from zkfence_receivers.conformance import HOOKS, ReceiverConformance
from zkfence_receivers.testing._s3 import LocalObjectStore

from .servers import connect
from .wire import Wire, error_response

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


class ClientOwningReceiver(S3Receiver):
    """Receiver that creates its own client and closes it."""

    def __init__(self, url: str, bucket: str, prefix: str) -> None:
        self.client: S3Client = connect(url)
        # Skip the store probe, which is tested separately.
        super().__init__(self.client, bucket, prefix=prefix, durability="asserted")

    def close(self) -> None:
        self.client.close()


class S3Harness(BucketHarness):
    def __init__(self, server: LocalObjectStore) -> None:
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

    required = HOOKS.keys() - BucketHarness.lacks.keys()
    seconds = 6.0
    stops = 8
    kills = 1
