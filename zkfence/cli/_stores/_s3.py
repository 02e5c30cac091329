"""Command-line support for S3 and compatible object stores."""

from __future__ import annotations

import warnings
from typing import Annotated, Any

import typer

from zkfence_receivers._health import RESOURCE

from ._store import StoreAdapter, StoreReport

Url = Annotated[
    str,
    typer.Argument(
        metavar="URL",
        help="s3://bucket/prefix, with the prefix that the workers use. Credentials come from boto3's configuration.",
    ),
]
Endpoint = Annotated[
    str | None,
    typer.Option("--endpoint-url", metavar="URL", help="Endpoint URL of a compatible service or an emulator."),
]


class BucketStore(StoreAdapter):
    adopts = "the object prefix/RESOURCE, which is copied"

    def __init__(self, url: Url, endpoint: Endpoint = None) -> None:
        super().__init__(url, endpoint_url=endpoint)
        try:
            self._bucket, self._prefix = self.url.bucket_and_prefix()
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None

    def _has_no_marks(self, receiver: Any) -> bool:
        from zkfence_receivers._object_store._errors import translated

        with translated(""):
            keys = (key for key, _ in receiver._connect().entries(f"{self._prefix}/.zkfence/"))
            return all(f"/.zkfence/{RESOURCE}/" in key or "/.zkfence/.probe" in key for key in keys)


class S3Store(BucketStore):
    kind = "s3"
    summary = "S3Receiver: a bucket in Amazon S3 or a compatible service."
    example = "s3://my-bucket/reports"

    def inspect(self) -> StoreReport:
        """Check that the service enforces conditional writes, including concurrent ones, and that no lifecycle rule
        deletes marks. The check writes and deletes temporary objects."""
        from zkfence_receivers import S3Receiver, UnverifiedStore

        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always", UnverifiedStore)
            with self.open() as (receiver, where):
                assert isinstance(receiver, S3Receiver)
                facts = {"endpoint": receiver._client.meta.endpoint_url, "bucket": self._bucket}
        return StoreReport(
            where, facts, unknown=[str(each.message) for each in warned if each.category is UnverifiedStore]
        )
