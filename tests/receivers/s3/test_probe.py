"""The probe that S3Receiver runs to verify a store before using it."""

from __future__ import annotations

import threading
import time
import warnings
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from typing import TYPE_CHECKING, Any

import pytest
from botocore.awsrequest import AWSPreparedRequest, AWSResponse

from tests.tools.tiers import slow
from tests.tools.waiting import TIMEOUT
from zkfence_receivers import S3Receiver, StoreFailed, UnsafeStore, UnverifiedStore
from zkfence_receivers.testing import LocalMoto, LocalS3

from .tools.bucket import Bucket, stamp
from .tools.wire import Handler, Raw, Wire, error_response, time_out

if TYPE_CHECKING:
    from types_boto3_s3 import S3Client


@pytest.fixture
def moto(zkfence_moto: LocalMoto) -> Iterator[Bucket]:
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 1})) as bucket:
        yield bucket


@pytest.fixture
def wire(moto: Bucket) -> Iterator[Wire]:
    with closing(Wire(moto.client)) as wire:
        yield wire


def strip_headers(client: S3Client, *headers: str) -> None:
    """Strip these headers from PutObject requests to simulate a store that ignores them."""

    def strip(request: Any, **_: Any) -> None:
        for header in headers:
            del request.headers[header]

    client.meta.events.register("before-sign.s3.PutObject", strip)


def assert_unsafe(store: S3Receiver, message: str) -> None:
    """Assert that both check() and a subsequent claim raise UnsafeStore."""
    for attempt in (store.check, lambda: store.claim("r", stamp(7))):
        with pytest.raises(UnsafeStore, match=message):
            attempt()
    assert store.durability == "unverified"


@pytest.mark.parametrize("server", ["zkfence_moto", *slow("zkfence_s3")])
def test_store_with_conditional_writes_is_verified(request: pytest.FixtureRequest, server: str) -> None:
    running: LocalS3 | LocalMoto = request.getfixturevalue(server)
    with closing(Bucket(running)) as bucket:
        store = bucket.receiver()
        assert store.durability == "unverified"
        store.claim("r", stamp(7))
        assert store.durability == store.check() == "verified"
        assert bucket.listed() == [".zkfence/r/pointer.json", ".zkfence/zkfence-health/pointer.json"]


def test_probe_runs_once_and_is_skipped_if_asserted(moto: Bucket, wire: Wire) -> None:
    store = moto.receiver()
    store.check()
    before = len(wire.seen)
    store.claim("r", stamp(7))
    moto.store.claim("r", stamp(8))
    assert moto.store.check() == moto.store.durability == "asserted"
    assert not any(".probe" in request for request in wire.seen[before:])


@pytest.mark.parametrize(
    ("headers", "message"),
    [
        (["If-None-Match"], "ignores If-None-Match"),
        (["If-Match"], "ignores If-Match"),
        (["If-Match", "If-None-Match"], "ignores If-None-Match"),
    ],
)
def test_store_ignoring_preconditions_is_rejected(moto: Bucket, headers: list[str], message: str) -> None:
    strip_headers(moto.client, *headers)
    assert_unsafe(moto.receiver(), message)
    assert moto.listed() == []


@pytest.mark.parametrize("condition", ["If-None-Match", "If-Match"])
def test_non_atomic_conditional_writes_are_rejected(moto: Bucket, wire: Wire, condition: str) -> None:
    winners = Counter[str]()

    def two_steps(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
        # Let two concurrent writes succeed, as if both preconditions had been checked before either write.
        in_burst = threading.current_thread() is not threading.main_thread() and condition in request.headers
        if in_burst and winners[request.url] < 2:
            winners[request.url] += 1
            return AWSResponse(request.url, 200, {"ETag": '"0"'}, Raw())
        return None

    moto.client.meta.events.register_first("before-send.s3.PutObject", two_steps)
    assert_unsafe(moto.receiver(), "not atomic")


def test_store_rejecting_matching_etags_is_rejected_for_that_reason(moto: Bucket) -> None:
    def reject(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
        return error_response(412, "PreconditionFailed") if "If-Match" in request.headers else None

    moto.client.meta.events.register_first("before-send.s3.PutObject", reject)
    assert_unsafe(moto.receiver(), "rejects If-Match although the ETag matches")


def test_other_service_gets_quoted_etags_and_may_have_versioning(moto: Bucket, wire: Wire) -> None:
    moto.use_new_bucket()
    moto.set_versioning()
    handle = moto.receiver().claim("r", stamp(7))
    etag, sent = moto.etag().strip('"'), []
    with wire.intercept("PutObject", "pointer.json", lambda request: sent.append(request.headers["If-Match"])):
        handle.write(b"data")
    assert sent == [f'"{etag}"'.encode()]
    assert all(f"/{moto.name}" in request for request in wire.seen)


@pytest.mark.parametrize("error", [(400, "InvalidArgument"), (500, "InternalError"), (501, "NotImplemented")])
def test_other_service_may_reject_the_listing_that_identifies_minio(moto: Bucket, wire: Wire, error: Any) -> None:
    with wire.intercept("ListObjectsV2", ".probe", lambda _: error_response(*error)) as intercepted:
        assert moto.receiver().check() == "verified"
    assert intercepted


def test_store_without_conditional_writes_is_rejected(moto: Bucket, wire: Wire) -> None:
    unknown = [lambda _: error_response(501, "NotImplemented")] * 99
    with wire.intercept("PutObject", ".probe", *unknown):
        assert_unsafe(moto.receiver(), "conditional writes.*when_required")


def test_unsupported_checksum_error_suggests_client_config(moto: Bucket) -> None:
    def refuse(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
        if "x-amz-sdk-checksum-algorithm" not in request.headers:
            return None
        return error_response(501, "NotImplemented", "A header is not implemented: x-amz-sdk-checksum-algorithm")

    moto.client.meta.events.register_first("before-send.s3.PutObject", refuse)
    with pytest.raises(StoreFailed, match=r'Config\(request_checksum_calculation="when_required"'):
        moto.receiver().check()


@pytest.mark.slow
def test_rate_limited_store_is_verified_and_usable(moto: Bucket) -> None:
    written, lock = dict[str, float](), threading.Lock()

    def limit(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
        with lock:
            if time.monotonic() - written.get(request.url, 0) < 0.3:
                return error_response(429, "TooManyRequests")
            written[request.url] = time.monotonic()
            return None

    moto.client.meta.events.register_first("before-send.s3.PutObject", limit)
    store = moto.receiver()
    handle = store.claim("r", stamp(7))
    for data in (b"one", b"two"):
        handle.write(data)
    assert (store.durability, moto.data()) == ("verified", b"two")


def test_policy_requiring_conditional_writes_is_supported(moto: Bucket) -> None:
    moto.put("old", b"from before")

    def refuse(request: AWSPreparedRequest, **_: Any) -> AWSResponse | None:
        return None if {"If-Match", "If-None-Match"} & set(request.headers) else error_response(403, "AccessDenied")

    for call in ("PutObject", "CopyObject"):
        moto.client.meta.events.register_first(f"before-send.s3.{call}", refuse)
    moto.store.claim("r", stamp(7)).write(b"data")
    assert moto.data() == b"data"
    assert moto.store.adopt("old", stamp(7)).read() == b"from before"


def test_unreachable_store_is_not_reported_as_unsafe(moto: Bucket, wire: Wire) -> None:
    store = moto.receiver()
    with wire.intercept("PutObject", ".probe", time_out), pytest.raises(StoreFailed):
        store.claim("r", stamp(7))
    store.claim("r", stamp(7))
    assert store.durability == "verified"


def rule(**fields: Any) -> dict[str, Any]:
    return {"ID": "tidy", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 30}, **fields}


@pytest.fixture
def set_rule(moto: Bucket) -> Iterator[Any]:
    def set_it(**fields: Any) -> None:
        configuration: Any = {"Rules": [rule(**fields)]}
        moto.client.put_bucket_lifecycle_configuration(Bucket=moto.name, LifecycleConfiguration=configuration)

    yield set_it
    moto.client.delete_bucket_lifecycle(Bucket=moto.name)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["", "{}", "{}/.zkfence/", "{}/.zkfence/r/"])
def test_lifecycle_rule_expiring_marks_is_rejected(moto: Bucket, set_rule: Any, prefix: str) -> None:
    set_rule(Filter={"Prefix": prefix.format(moto.prefix)})
    assert_unsafe(moto.receiver(), "'tidy'")


@pytest.mark.parametrize(
    "fields",
    [
        {"Status": "Disabled"},
        {"Filter": {"Prefix": "elsewhere/"}},
        {"Filter": {"Tag": {"Key": "temporary", "Value": "yes"}}},
        {"Expiration": {}, "Transitions": [{"Days": 30, "StorageClass": "STANDARD_IA"}]},
    ],
)
def test_harmless_lifecycle_rule_is_accepted(moto: Bucket, set_rule: Any, fields: dict[str, Any]) -> None:
    set_rule(**fields)
    assert moto.receiver().check() == "verified"


TAGGING = {"Tagging": "team=sales%20eu&draft="}
TEAM, DRAFT = {"Key": "team", "Value": "sales eu"}, {"Key": "draft", "Value": ""}


@pytest.mark.slow
@pytest.mark.parametrize("chosen", [{"Tag": TEAM}, {"And": {"Prefix": "", "Tags": [TEAM, DRAFT]}}])
def test_lifecycle_rule_for_tags_of_put_options_only_warns(moto: Bucket, set_rule: Any, chosen: Any) -> None:
    set_rule(Filter=chosen)
    store = moto.receiver(put_options=TAGGING)
    with pytest.warns(UnverifiedStore, match="'tidy', that removes data with the tags in put_options, but not marks"):
        store.claim("r", stamp(7)).write(b"data")
    assert store.durability == "unverified"


@pytest.mark.slow
@pytest.mark.parametrize(
    "chosen",
    [
        {"Tag": {"Key": "team", "Value": "other"}},
        {"And": {"Prefix": "", "Tags": [TEAM, {"Key": "temporary", "Value": "yes"}]}},
        {"And": {"Prefix": "elsewhere/", "Tags": [TEAM]}},
    ],
)
def test_lifecycle_rule_for_other_tagged_objects_is_accepted(moto: Bucket, set_rule: Any, chosen: Any) -> None:
    set_rule(Filter=chosen)
    assert moto.receiver(put_options=TAGGING).check() == "verified"


@pytest.mark.slow
@pytest.mark.usefixtures("set_rule")
def test_lifecycle_rule_for_tags_does_not_hide_one_for_marks(moto: Bucket) -> None:
    both: Any = {"Rules": [rule(ID="tagged", Filter={"Tag": TEAM}), rule()]}
    moto.client.put_bucket_lifecycle_configuration(Bucket=moto.name, LifecycleConfiguration=both)
    assert_unsafe(moto.receiver(put_options=TAGGING), "'tidy'")


REMOVING = "<Expiration><Days>30</Days></Expiration>"
ARCHIVING = "<Transition><Days>90</Days><StorageClass>DEEP_ARCHIVE</StorageClass></Transition>"


def rules(rule: str, spared: str = "varies_by_storage_class") -> Handler:
    """Return a handler that responds with this lifecycle rule, because moto does not support size filters."""
    text = f"<LifecycleConfiguration><Rule><ID>tidy</ID><Status>Enabled</Status>{rule}</Rule></LifecycleConfiguration>"
    headers = {"x-amz-transition-default-minimum-object-size": spared}
    return lambda _: AWSResponse("http://test", 200, headers, Raw(text.encode()))


def larger_than(size: int) -> str:
    return f"<Filter><ObjectSizeGreaterThan>{size}</ObjectSizeGreaterThan></Filter>"


@pytest.mark.parametrize(
    "handler",
    [rules(ARCHIVING), rules(larger_than(0) + ARCHIVING, "all_storage_classes_128K")],
    ids=["all", "from 0 on"],
)
def test_lifecycle_rule_archiving_marks_is_rejected(moto: Bucket, wire: Wire, handler: Handler) -> None:
    with (
        wire.intercept("GetBucketLifecycleConfiguration", "lifecycle", handler),
        pytest.raises(UnsafeStore, match="'tidy', that archives marks"),
    ):
        moto.receiver().check()


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (rules(larger_than(1_000_000) + REMOVING), "removes data of more than 1,000,000 bytes"),
        (rules(ARCHIVING, "all_storage_classes_128K"), "archives data of more than 131,072 bytes"),
    ],
    ids=["removing", "archiving"],
)
def test_lifecycle_rule_for_large_objects_only_warns(moto: Bucket, wire: Wire, handler: Handler, message: str) -> None:
    store = moto.receiver()
    with (
        wire.intercept("GetBucketLifecycleConfiguration", "lifecycle", handler),
        pytest.warns(UnverifiedStore, match=message),
    ):
        store.claim("r", stamp(7))
    assert store.durability == "unverified"


def test_unreadable_lifecycle_rules_warn_once(moto: Bucket, wire: Wire) -> None:
    store = moto.receiver()
    with (
        wire.intercept("GetBucketLifecycleConfiguration", "lifecycle", lambda _: error_response(403, "AccessDenied")),
        pytest.warns(UnverifiedStore, match="lifecycle rules"),
    ):
        assert store.check() == "unverified"
    with warnings.catch_warnings():
        warnings.simplefilter("error", UnverifiedStore)
        store.claim("r", stamp(7))


def test_pointer_with_an_expiry_date_is_rejected_but_stays_readable(moto):
    def add_expiry(parsed, **_):
        parsed["Expiration"] = 'expiry-date="Fri, 23 Dec 2050 00:00:00 GMT", rule-id="tidy"'

    store = moto.receiver()
    handle = store.claim("r", stamp(7))
    handle.write(b"old")
    moto.client.meta.events.register("after-call.s3.GetObject", add_expiry)
    for change in (lambda: handle.write(b"new"), moto.receiver().check):
        with pytest.raises(UnsafeStore, match=r"removes marks.*tidy"):
            change()
    with moto.receiver().snapshot("r").open("rb") as file:
        assert file.read() == b"old"


def test_expiry_header_of_a_directory_bucket_is_not_a_rule(moto):
    moto.client.meta.events.register(
        "after-call.s3.GetObject", lambda parsed, **_: parsed.update(Expiration="NotImplemented")
    )
    moto.receiver().claim("r", stamp(7)).write(b"data")
    assert moto.data() == b"data"


def test_jobs_continue_during_a_check_and_stop_only_if_it_finds_the_store_unsafe(moto, wire, set_rule):
    store = moto.receiver()
    handle = store.claim("r", stamp(7))

    def write_meanwhile(_):
        pool.submit(handle.write, b"during").result(TIMEOUT)
        return error_response(500)

    with (
        ThreadPoolExecutor(1) as pool,
        wire.intercept("GetBucketLifecycleConfiguration", "lifecycle", write_meanwhile),
        pytest.raises(StoreFailed),
    ):
        store.check()
    assert handle.read() == b"during"
    set_rule()
    for refused in (store.check, lambda: handle.write(b"after")):
        with pytest.raises(UnsafeStore):
            refused()


@pytest.mark.parametrize(("release", "is_safe"), [("4.09", True), ("4.18", False), ("4.23", False), ("4.24", True)])
def test_lifecycle_rules_are_rejected_if_seaweedfs_may_hide_earlier_ones(moto, set_rule, release, is_safe):
    def imitate(parsed, **_):
        parsed["ResponseMetadata"]["HTTPHeaders"]["server"] = f"SeaweedFS 30GB {release}"

    set_rule(Filter={"Prefix": "elsewhere/"})
    moto.client.meta.events.register("after-call.s3.GetBucketLifecycleConfiguration", imitate)
    with nullcontext() if is_safe else pytest.raises(UnsafeStore, match="delete-bucket-lifecycle"):
        moto.receiver().check()
    moto.client.delete_bucket_lifecycle(Bucket=moto.name)
    assert moto.receiver().check() == "verified"


def test_proxy_that_caches_missing_objects_is_rejected(moto):
    missing = set()

    def remember(request, **_):
        if request.url in missing or (response := wire.send(request)).status_code == 404:
            missing.add(request.url)
            return error_response(404, "NoSuchKey")
        return response

    moto.client.meta.events.register("before-send.s3.GetObject", remember)
    with closing(Wire(moto.client)) as wire, pytest.raises(UnsafeStore):
        moto.receiver().check()
