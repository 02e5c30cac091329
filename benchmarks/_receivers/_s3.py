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

from ._pair import Pair, Place, Write, claimed_write

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


class S3Pair(Pair):
    name = "s3"
    title = "S3 (SeaweedFS)"
    rival = "PUT"
    alone = True  # SeaweedFS delays concurrent writers of one object in one-second steps

    def missing(self) -> str:
        try:
            find_weed()
        except ServerNotFound as error:
            return str(error)
        return ""

    @contextmanager
    def serve(self) -> Iterator[Place]:
        with LocalS3() as server:
            yield {"url": server.url, "bucket": server.bucket}

    @contextmanager
    def fenced(self, place: Place, resource: str, *, shared: bool) -> Iterator[Write]:
        with closing(_client(place)) as client:
            yield claimed_write(S3Receiver(client, place["bucket"]), resource, shared=shared)

    @contextmanager
    def unfenced(self, place: Place, resource: str) -> Iterator[Write]:
        with closing(_client(place)) as client:
            yield lambda payload: client.put_object(Bucket=place["bucket"], Key=f"plain/{resource}", Body=payload)


def _client(place: Place) -> S3Client:
    anyone = "anyone"  # boto3 requires credentials, but the server does not check them
    client: S3Client = boto3.client(
        "s3",
        endpoint_url=place["url"],
        aws_access_key_id=anyone,
        aws_secret_access_key=anyone,
        region_name="us-east-1",
        config=Config(s3={"addressing_style": "path"}),
    )
    return client
