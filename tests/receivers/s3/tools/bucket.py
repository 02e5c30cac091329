"""Shared helpers for the S3Receiver tests: stamps and direct bucket access."""

from __future__ import annotations

import contextlib
import json
import os
from typing import TYPE_CHECKING, Any

from zkfence_receivers import Mode, S3Receiver, Stamp, Token
from zkfence_receivers.testing import LocalMoto, LocalS3

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


def stamp(token: int, op: int | None = 1, holder: str | None = None, mode: Mode = Mode.WRITE) -> Stamp:
    return Stamp(Token(token), "n/l", holder or f"guid-{token}", mode, op)


class Bucket:
    """A unique prefix in a test server's bucket.

    Its receiver, ``store``, skips the store probe and retains no old versions. Both features are tested separately.
    """

    def __init__(self, server: LocalS3 | LocalMoto, **config: Any) -> None:
        self.client: S3Client = server.client(**config)
        self.name = server.bucket
        self.prefix = f"test-{os.urandom(6).hex()}"
        self.store = self.receiver(durability="asserted")

    def close(self) -> None:
        self.client.close()

    def use_new_bucket(self) -> None:
        """Switch to a dedicated bucket, for a test that changes the bucket's settings."""
        self.name = self.prefix
        self.client.create_bucket(Bucket=self.name)
        self.store = self.receiver(durability="asserted")

    def set_versioning(self, status: Any = "Enabled") -> None:
        self.client.put_bucket_versioning(Bucket=self.name, VersioningConfiguration={"Status": status})

    def receiver(self, **options: Any) -> S3Receiver:
        return S3Receiver(self.client, self.name, **{"prefix": self.prefix, "retention": 0, **options})

    def listed(self, under: str = "") -> list[str]:
        listed = self.client.list_objects_v2(Bucket=self.name, Prefix=f"{self.prefix}/{under}")
        return [entry["Key"].removeprefix(f"{self.prefix}/") for entry in listed.get("Contents", [])]

    def bodies(self, resource: str = "r") -> list[str]:
        return self.listed(f".zkfence/{resource}/body/")

    def get(self, key: str) -> bytes:
        with contextlib.closing(self.client.get_object(Bucket=self.name, Key=key)["Body"]) as body:
            return body.read()

    def put(self, key: str, data: bytes) -> None:
        self.client.put_object(Bucket=self.name, Key=f"{self.prefix}/{key}", Body=data)

    def delete(self, key: str) -> None:
        self.client.delete_object(Bucket=self.name, Key=f"{self.prefix}/{key}")

    def pointer(self, resource: str = "r") -> Any:
        return json.loads(self.get(f"{self.prefix}/.zkfence/{resource}/pointer.json"))

    def etag(self, resource: str = "r") -> str:
        key = f"{self.prefix}/.zkfence/{resource}/pointer.json"
        return self.client.head_object(Bucket=self.name, Key=key)["ETag"]

    def data(self, resource: str = "r") -> bytes | None:
        """Read the data as an external reader would: fetch the pointer, then the body."""
        body = self.pointer(resource)["body"]
        return None if body is None else self.get(body["key"])
