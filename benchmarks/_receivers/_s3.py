"""Benchmark of `S3Receiver` against a plain PUT, on SeaweedFS."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

import boto3
from botocore.config import Config

from zkfence_receivers import S3Receiver
from zkfence_receivers.testing import LocalS3, ServerNotFound
from zkfence_receivers.testing._s3 import find_weed

from ._pair import Location, Pair, Write, claimed_write

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


class S3Pair(Pair):
    name = "s3"
    title = "S3 (SeaweedFS)"
    baseline = "PUT"
    single_client = True  # SeaweedFS delays concurrent writers of one object in one-second steps

    def missing(self) -> str:
        try:
            find_weed()
        except ServerNotFound as error:
            return str(error)
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with LocalS3() as server:
            yield {"url": server.url, "bucket": server.bucket}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with closing(_client(location)) as client:
            yield claimed_write(S3Receiver(client, location["bucket"]), resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        with closing(_client(location)) as client:
            yield lambda payload: client.put_object(Bucket=location["bucket"], Key=f"plain/{resource}", Body=payload)


def _client(location: Location) -> S3Client:
    dummy_key = "anyone"  # boto3 requires credentials, but the server does not check them
    client: S3Client = boto3.client(
        "s3",
        endpoint_url=location["url"],
        aws_access_key_id=dummy_key,
        aws_secret_access_key=dummy_key,
        region_name="us-east-1",
        config=Config(s3={"addressing_style": "path"}),
    )
    return client
