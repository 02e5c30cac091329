"""The SeaweedFS (S3) backend for the crash tests."""

import functools
from pathlib import Path

import boto3
from botocore.config import Config

from tests.kill_stores.tools.store import ServerStore
from tests.kill_stores.tools.writer import Load
from zkfence_receivers import S3Receiver
from zkfence_receivers.testing import LocalS3


class SeaweedFS(ServerStore):
    _server: LocalS3

    def __init__(self, folder: Path) -> None:
        super().__init__(LocalS3())

    def load(self) -> Load:
        return Load(functools.partial(OwnS3Client, self._server.url, self._server.bucket))


class OwnS3Client(S3Receiver):
    """An S3 receiver that owns and closes its client."""

    def __init__(self, url: str, bucket: str) -> None:
        self._client = boto3.client(
            "s3",
            endpoint_url=url,
            aws_access_key_id="local",
            aws_secret_access_key="local",
            region_name="us-east-1",
            config=Config(s3={"addressing_style": "path"}, connect_timeout=10, read_timeout=10),
        )
        super().__init__(self._client, bucket, durability="asserted")  # skip the store probe, tested separately

    def close(self) -> None:
        self._client.close()
