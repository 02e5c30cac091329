"""Ordinary and versioned buckets on a model of Ceph. check_ceph.py runs `TestBuckets` on real servers."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from zkfence_receivers import OutcomeUnknown, StaleToken, StoreBusy, UnsafeStore
from zkfence_receivers._object_store._threads import Overlap

from .tools.bucket import Bucket, stamp
from .tools.models import imitate_ceph
from .tools.wire import Wire, error_response, time_out


@pytest.fixture
def release():
    return 20


@pytest.fixture
def bucket(zkfence_moto, release):
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 1})) as bucket:
        imitate_ceph(bucket.client, release)
        bucket.use_new_bucket()
        yield bucket


def names_versioning(error=UnsafeStore):
    return pytest.raises(error, match="has or had versioning")


def only_on_20(release):
    if release != 20:
        pytest.skip("once versioning is on, Ceph 18 rejects every conditional write to an existing pointer")


class TestBuckets:
    @pytest.fixture
    def wire(self, bucket):
        with closing(Wire(bucket.client)) as wire:
            yield wire

    def test_ordinary_bucket_is_verified_and_rejects_stale_writes(self, bucket):
        store = bucket.receiver()
        stale = store.claim("r", stamp(1))
        store.claim("r", stamp(2)).write(b"current")
        with pytest.raises(StaleToken):
            stale.write(b"stale")
        assert (store.durability, bucket.data()) == ("verified", b"current")

    def test_versioned_bucket_is_rejected_although_racing_writes_are_throttled(self, bucket):
        def throttle(**_):
            return None if threading.current_thread() is threading.main_thread() else error_response(503, "SlowDown")

        bucket.set_versioning()
        bucket.client.meta.events.register_first("before-send.s3.PutObject", throttle)
        with names_versioning():
            bucket.receiver().check()

    def test_running_worker_rejects_only_the_bucket_that_got_versioning(self, bucket):
        handle = bucket.receiver().claim("r", stamp(1))
        handle.write(b"before")
        bucket.set_versioning()
        with names_versioning():
            handle.write(b"after")
        assert handle.read() == b"before"

        bucket.prefix += "-other"
        bucket.use_new_bucket()
        assert bucket.receiver().check() == "verified"

    def test_stream_commit_and_claim_that_race_after_versioning_are_not_acknowledged(self, bucket, wire):
        store = bucket.receiver(timeout=1)
        handle = store.claim("r", stamp(1))
        handle.write(b"before")
        bucket.set_versioning()
        both_have_read = threading.Barrier(2, timeout=60)

        def meet(_):
            both_have_read.wait()

        def commit():
            with handle.open("wb") as stream:
                stream.write(b"streamed")

        with wire.intercept("PutObject", "pointer.json", meet, meet), ThreadPoolExecutor(2) as pool:
            changes = [pool.submit(commit), pool.submit(store.claim, "r", stamp(2))]

        for change in changes:
            with pytest.raises((OutcomeUnknown, UnsafeStore, StaleToken, StoreBusy)):
                change.result()
        assert bucket.data() in (b"before", b"streamed")

    @pytest.mark.parametrize("response_is_lost", [False, True])
    def test_commit_that_reveals_versioning_keeps_its_data(self, bucket, wire, release, response_is_lost):
        only_on_20(release)
        handle = bucket.receiver().claim("r", stamp(1))
        bucket.set_versioning()

        def send(request):
            response = wire.send(request)
            return time_out(request) if response_is_lost else response

        with wire.intercept("PutObject", "pointer.json", send), names_versioning(OutcomeUnknown):  # noqa: SIM117
            with handle.open("wb") as stream:
                stream.write(b"streamed")
        assert bucket.data() == b"streamed"

    def test_resent_write_is_not_acknowledged_as_a_duplicate(self, bucket, wire, release):
        """A successor's claim that read the earlier pointer could still replace this write."""
        only_on_20(release)
        store = bucket.receiver()
        handle = store.claim("r", stamp(1))
        with (
            wire.intercept("PutObject", "pointer.json", lambda _: bucket.set_versioning()),
            names_versioning(OutcomeUnknown) as unknown,
        ):
            handle.write(b"data")
        with names_versioning():
            store.apply_stamped("r", b"data", unknown.value.stamp)

    def test_versioned_pointer_is_rejected_after_versioning_is_suspended(self, bucket):
        bucket.set_versioning()
        bucket.store.claim("r", stamp(1))
        bucket.set_versioning("Suspended")
        with names_versioning():
            bucket.receiver(timeout=1).claim("r", stamp(2))

    def test_later_unversioned_response_does_not_hide_a_version(self, bucket, wire):
        store = bucket.receiver(retention=60)
        store._overlap = Overlap(0)  # the order of the responses must be certain
        handle = store.claim("r", stamp(1))
        handle.write(b"before")
        with (
            wire.intercept("PutObject", "/body/", lambda _: bucket.set_versioning()),
            wire.intercept("PutObject", "/replaced/", lambda _: bucket.set_versioning("Suspended")),
            names_versioning(),
        ):
            handle.write(b"after")
        assert bucket.data() == b"before"

    def test_transition_of_marks_is_rejected_because_it_may_lead_to_a_cloud_tier(self, bucket):
        def add_rule(parsed, http_response, **_):
            http_response.status_code = 200
            parsed["Rules"] = [{"ID": "cool", "Status": "Enabled", "Transitions": [{"StorageClass": "COOL"}]}]

        bucket.client.meta.events.register("after-call.s3.GetBucketLifecycleConfiguration", add_rule)
        with pytest.raises(UnsafeStore, match="cloud tier"):
            bucket.receiver().check()

    def test_asserted_durability_accepts_versioning(self, bucket, release):
        only_on_20(release)
        bucket.set_versioning()
        bucket.receiver(durability="asserted").claim("r", stamp(1)).write(b"data")
        assert bucket.data() == b"data"


@pytest.mark.parametrize("release", [18])
@pytest.mark.parametrize(("durability", "result"), [("verify", "verified"), ("asserted", "asserted")])
def test_release_that_rejects_quoted_etags_works(bucket, durability, result):
    store = bucket.receiver(durability=durability, timeout=1)
    store.claim("r", stamp(1)).write(b"data")
    assert (store.durability, bucket.data()) == (result, b"data")


def test_null_version_is_not_versioning(bucket):
    """That is the version of every object in a bucket whose versioning is suspended."""
    for operation in ("GetObject", "PutObject"):
        bucket.client.meta.events.register(
            f"after-call.s3.{operation}", lambda parsed, **_: parsed.update(VersionId="null")
        )
    store = bucket.receiver()
    store.claim("r", stamp(1)).write(b"data")
    assert (store.durability, bucket.data()) == ("verified", b"data")
