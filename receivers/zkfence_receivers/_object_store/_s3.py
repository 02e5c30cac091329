"""S3Receiver: a bucket of an S3-style store, by boto3."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal

from .._durations import Duration
from .._versioned import RETENTION
from ..words import UnsafeStore
from ._backoff import Backoff
from ._boto3 import BotoObjects, check_bucket, check_client, check_put_options
from ._errors import Failed, Kind
from ._objects import Objects
from ._receiver import BucketReceiver
from ._rules import worst_rule

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


class S3Receiver(BucketReceiver):
    """Keeps marks and data in a bucket of an S3-style object store that knows conditional writes (Amazon S3 and most
    others of today).

    ::

        store = S3Receiver(boto3.client("s3"), "my-bucket", prefix="reports")
        with lock as grant:
            report = store.claim("report-7", grant)

    ``client`` is boto3's client for S3; it stays yours to close. Threads may share it. Its own timeouts and retries
    are followed: with boto3's defaults a store that hangs makes you wait for minutes, and ``Config(read_timeout=5)``
    and the like shorten that. ``timeout`` is the number of seconds after which a request that others keep overtaking,
    that is one too many for the store (429, 503), or that gets no clear answer, is not tried again.

    ``prefix`` begins every key. What ``report-7`` holds is an object of its own, of exactly the bytes that were
    written; ``<prefix>/.zkfence/report-7/pointer.json`` has the mark and says which object that is. The package's
    docstring shows how others read it. A claim or deletion costs a GET and a PUT, a write a GET and two PUTs, a read
    two GETs. Never let a lifecycle rule remove or archive anything under ``<prefix>/.zkfence/``.

    Data that was there before zkfence is the plain object ``<prefix>/report-7`` (the name percent-encoded): a claim
    raises `Unfenced`, `Receiver.adopt` lets the store copy it (up to 5 GB) and leaves the plain object where it is.
    From then on nobody looks at that one any more: delete it when nothing else reads it.

    ``put_options``: arguments of ``put_object`` for the data's objects, such as ``ContentType`` or ``Metadata``;
    those on encryption are used for all objects.

    ``durability="verify"``: before the first request, objects of its own are written to find out whether the store
    keeps conditions, for several writers at once too, and its lifecycle rules are read. Where it does not keep them,
    every request raises `UnsafeStore`. Where the rules cannot be read, or take away large objects, the receiver works,
    warns with `UnverifiedStore`, and `durability` says so. ``durability="asserted"``: you know better, and nothing is
    tried.

    Guaranteed by the store, not by this class: that what it has acknowledged is durable, and is what is read next.
    Not guaranteed: anything about those who write the keys past a receiver, or read through a cache.

    Nothing is sent when it is made: errors come with the first request. Those of boto3 never come out:
    `StoreFailed` and `StoreBusy` where nothing was changed, `OutcomeUnknown` where that is not certain.
    """

    def __init__(
        self,
        client: S3Client,
        bucket: str,
        *,
        prefix: str = "zkfence",
        timeout: Duration = 20.0,
        retention: Duration = RETENTION,
        put_options: Mapping[str, Any] | None = None,
        durability: Literal["verify", "asserted"] = "verify",
    ) -> None:
        check_client(client)
        super().__init__(prefix=prefix, timeout=timeout, retention=retention, durability=durability)
        self._client = client
        self._bucket = check_bucket(bucket)
        self._put_options = check_put_options(put_options)

    def _objects(self, backoff: Backoff) -> BotoObjects:
        return BotoObjects(self._client, self._bucket, self._put_options, backoff)

    def _doubt(self, objects: Objects, resource: str) -> str:
        assert isinstance(objects, BotoObjects)
        try:
            rule = worst_rule(*objects.lifecycle(), self._prefix)
        except Failed as failed:
            if failed.kind is Kind.TROUBLE and failed.code != "NotImplemented":
                raise
            return f"the lifecycle rules of the bucket {self._bucket!r} cannot be read ({failed}): one may remove marks"
        if rule is None:
            return ""
        doubt = f"the bucket {self._bucket!r} has a lifecycle rule, {rule.name!r}, that {rule.does}"
        if rule.takes_marks:
            where = f"{self._prefix}/.zkfence/"
            raise UnsafeStore(resource, f"{doubt} marks. Limit it to other prefixes than {where!r}")
        return f"{doubt} data of more than {rule.above:,} bytes, though no marks"
