"""Conformance harness for any obstore store."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any
from unittest import mock

import obstore
from obstore.exceptions import GenericError

from tests.receivers.tools.bucket_harness import BucketHarness
from zkfence_receivers import ObjectStoreReceiver


class ObstoreHarness(BucketHarness):
    def __init__(self, store: Any) -> None:
        super().__init__()
        self.store = store

    def open(self) -> ObjectStoreReceiver:
        # Skip the store probe, which is tested separately.
        return ObjectStoreReceiver(self.store, prefix=self.prefix, durability="asserted")

    def get(self, key: str) -> bytes | None:
        with contextlib.suppress(FileNotFoundError):
            return bytes(obstore.get(self.store, key).bytes())
        return None

    def put(self, key: str, data: bytes) -> None:
        obstore.put(self.store, key, data)

    def delete(self, key: str) -> None:
        obstore.delete(self.store, key)

    def keys(self, prefix: str) -> Sequence[str]:
        return sorted(found["path"] for page in obstore.list(self.store, prefix) for found in page)

    @contextlib.contextmanager
    def failing(self, resource: str) -> Iterator[None]:
        put = obstore.put

        def full(store: Any, key: str, *arguments: Any, **options: Any) -> Any:
            if f"/{resource}/body/" in key:
                raise GenericError("Server returned non-2xx status code: 507 Insufficient Storage")
            return put(store, key, *arguments, **options)

        with mock.patch.object(obstore, "put", full):
            yield
