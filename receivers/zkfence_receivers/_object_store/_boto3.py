"""The boto3 implementation of `Objects`, for S3 and compatible stores."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

try:
    from botocore.client import BaseClient
except ImportError as error:
    raise ImportError("S3Receiver needs boto3: pip install 'zkfence[s3]'") from error
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    NoCredentialsError,
    NoRegionError,
    ParamValidationError,
    PartialCredentialsError,
)

from .._versions._manifest import Entry
from ._backoff import Backoff
from ._errors import Failed, Kind, kind_of
from ._multipart import MultipartUpload
from ._objects import Found, Objects
from ._rules import ARCHIVES

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client

T = TypeVar("T")

_ENCRYPTION: Final = frozenset({"ServerSideEncryption", "SSEKMSKeyId", "SSEKMSEncryptionContext", "BucketKeyEnabled"})
_OF_BODIES: Final = frozenset(
    {
        "ACL",
        "CacheControl",
        "ContentDisposition",
        "ContentEncoding",
        "ContentLanguage",
        "ContentType",
        "Metadata",
        "StorageClass",
        "Tagging",
    }
)
_SPARED: Final = 128 * 2**10
_KINDS: Final = {
    "NoSuchKey": Kind.MISSING,
    "NoSuchUpload": Kind.MISSING,
    "404": Kind.MISSING,
    "NotImplemented": Kind.REJECTED,
}
_ON_OUR_SIDE: Final = (NoCredentialsError, NoRegionError, ParamValidationError, PartialCredentialsError)


class BotoObjects(Objects):
    """Access to an S3 bucket through boto3. ``put_options`` are the user's ``put_object`` arguments for bodies."""

    raises = (BotoCoreError, ClientError, OSError)
    no_etag = '"00000000000000000000000000000000"'

    def __init__(self, client: S3Client, bucket: str, put_options: Mapping[str, Any], backoff: Backoff) -> None:
        super().__init__(backoff)
        self._client = client
        self._bucket = bucket
        self._for_bodies = put_options
        # A bucket policy may require encryption on every object. The other options apply only to bodies.
        self._for_all = {name: value for name, value in put_options.items() if name in _ENCRYPTION}

    def hasty(self) -> BotoObjects:
        return BotoObjects(self._client, self._bucket, self._for_bodies, Backoff(0))

    def get(self, key: str, part: range | None = None) -> Found | None:
        def load(**arguments: Any) -> Found:
            answer = self._client.get_object(**arguments)
            with contextlib.closing(answer["Body"]) as stream:
                data = stream.read()
            return Found(data, answer["ETag"], int(answer.get("ContentRange", "").partition("/")[2] or len(data)))

        if part is None:
            return self._find(load, Key=key)
        return self._find(load, Key=key, Range=f"bytes={part.start}-{part.stop - 1}")

    def replace(self, key: str, data: bytes, etag: str | None) -> None:
        condition: dict[str, Any] = {"IfNoneMatch": "*"} if etag is None else {"IfMatch": etag}
        self._ask(self._put, Key=key, Body=data, ContentType="application/json", **condition, **self._for_all)

    def _put(self, **arguments: Any) -> None:
        # After an empty PUT on the same connection, botocore before 1.44 can report a rejection with status 200.
        if not arguments["Body"]:
            del arguments["Body"]  # omits the Expect header, which triggers that bug
        if "ETag" not in self._client.put_object(**arguments):
            raise OSError("the response to a PUT has no ETag")

    def _create_body(self, key: str, data: bytes) -> None:
        self._ask(self._put, Key=key, Body=data, IfNoneMatch="*", **self._for_bodies)

    def copy(self, source: str, key: str) -> None:
        where = {"Bucket": self._bucket, "Key": source}
        self._ask(self._client.copy_object, Key=key, CopySource=where, **self._for_all)

    def size(self, key: str) -> int | None:
        found = self._find(self._client.head_object, Key=key)
        return None if found is None else found["ContentLength"]

    def delete(self, key: str) -> None:
        self._ask(self._client.delete_object, Key=key)

    def any(self, prefix: str) -> bool:
        return self._first(prefix) is not None

    def has(self, key: str) -> bool:
        return self._first(key) == key  # use a listing, because some stores reject unusual keys in a URL

    def _first(self, prefix: str) -> str | None:
        listed = self._ask(self._client.list_objects_v2, Prefix=prefix, MaxKeys=1).get("Contents", [])
        return listed[0]["Key"] if listed else None

    def entries(self, prefix: str) -> Iterator[tuple[str, Entry]]:
        for page in self._pages(Prefix=prefix):
            for found in page.get("Contents", []):
                yield found["Key"], Entry(found["Size"], found.get("ETag", ""))

    def children(self, prefix: str) -> list[str]:
        keys = []
        for page in self._pages(Prefix=prefix, Delimiter="/"):
            keys += [found["Key"] for found in page.get("Contents", [])]
            keys += [found["Prefix"] for found in page.get("CommonPrefixes", [])]
        return [key.removeprefix(prefix).rstrip("/") for key in keys]

    def _pages(self, **arguments: Any) -> Iterator[Any]:
        while True:
            page = self._ask(self._client.list_objects_v2, **arguments)
            yield page
            if not page.get("IsTruncated"):
                return
            arguments["ContinuationToken"] = page["NextContinuationToken"]

    def url(self, key: str) -> str:
        return f"s3://{self._bucket}/{key}"

    def upload(self, key: str, part_size: int, *, may_grow: bool) -> MultipartUpload:
        def send(call: Callable[..., T], **arguments: Any) -> T:  # each part has its own retry deadline
            return BotoObjects(self._client, self._bucket, {}, Backoff(self.backoff.timeout))._ask(call, **arguments)

        return MultipartUpload(self._client, send, key, self._for_bodies, part_size, may_grow)

    def uploads(self, prefix: str) -> list[tuple[str, str]]:
        def collect(**arguments: Any) -> list[tuple[str, str]]:
            pages = self._client.get_paginator("list_multipart_uploads").paginate(**arguments)
            return [(found["Key"], found["UploadId"]) for page in pages for found in page.get("Uploads", [])]

        return self._ask(collect, Prefix=prefix)

    def abort_upload(self, key: str, upload: str) -> None:
        self._find(self._client.abort_multipart_upload, Key=key, UploadId=upload)

    def _delete_batch(self, keys: list[str]) -> list[str]:
        batch = {"Objects": [{"Key": key} for key in keys], "Quiet": True}
        return [error["Key"] for error in self._ask(self._client.delete_objects, Delete=batch).get("Errors", [])]

    def lifecycle(self) -> tuple[list[dict[str, Any]], int]:
        """Return the bucket's lifecycle rules, and the default size in bytes below which objects are not archived."""
        try:
            answer = self._ask(self._client.get_bucket_lifecycle_configuration)
        except Failed as failed:
            if failed.code == "NoSuchLifecycleConfiguration":
                return [], 0
            raise
        spares = answer.get("TransitionDefaultMinimumObjectSize") == "all_storage_classes_128K"
        return [dict(rule) for rule in answer.get("Rules", [])], _SPARED if spares else 0

    def _ask(self, call: Callable[..., T], *positional: Any, **named: Any) -> T:
        return super()._ask(call, *positional, Bucket=self._bucket, **named)

    def _failed(self, error: Exception, *, repeated: bool) -> Failed:
        return failed_call(error, repeated=repeated)


def failed_call(error: Exception, *, repeated: bool = False) -> Failed:
    """Classify a boto3 error. boto3 retries internally, so the error describes only the last attempt."""
    if isinstance(error, _ON_OUR_SIDE):
        return Failed(error, Kind.REJECTED, type(error).__name__, repeated=repeated)
    if not isinstance(error, ClientError):
        return Failed(error, Kind.TROUBLE, type(error).__name__, repeated=repeated)
    code = error.response.get("Error", {}).get("Code", "")
    answer = error.response.get("ResponseMetadata")
    status = answer["HTTPStatusCode"] if answer else 0
    sent_again = bool(answer and answer.get("RetryAttempts", 0))
    kind = _KINDS.get(code) or kind_of(status)
    return Failed(error, kind, code, status=status, repeated=repeated or sent_again, answered=True)


def check_client(client: object) -> None:
    """Raise `TypeError` unless ``client`` is a boto3 S3 client."""
    if not isinstance(client, BaseClient) or client.meta.service_model.service_name != "s3":
        raise TypeError(f"client must be created with boto3.client('s3'), got {client!r}")


def check_bucket(bucket: object) -> str:
    """Return ``bucket``, or raise `TypeError` if it is not a non-empty string."""
    if not isinstance(bucket, str) or not bucket:
        raise TypeError(f"bucket must be a non-empty string, got {bucket!r}")
    return bucket


def check_put_options(options: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a validated copy of ``options``. Raises `TypeError` or `ValueError`."""
    if options is None:
        return {}
    if not isinstance(options, Mapping):
        raise TypeError(f"put_options must be a mapping of put_object arguments, got {type(options).__name__}")
    if strange := [name for name in options if name not in _OF_BODIES | _ENCRYPTION]:
        allowed = ", ".join(sorted(_OF_BODIES | _ENCRYPTION))
        raise ValueError(
            f"put_options does not support {', '.join(map(repr, strange))}; the supported options are: {allowed}"
        )
    if options.get("StorageClass") in ARCHIVES:
        raise ValueError(
            f"objects in {options['StorageClass']} must be restored before they can be read; use another StorageClass"
        )
    return dict(options)
