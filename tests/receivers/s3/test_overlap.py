"""Independent requests are sent at the same time, within a limit, and leave nothing behind if they were in vain."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from tests.tools.waiting import TIMEOUT
from zkfence_receivers import MarkCorrupt, StaleToken

from .tools.bucket import Bucket, stamp
from .tools.wire import Wire


@pytest.fixture
def bucket(zkfence_moto):
    with closing(Bucket(zkfence_moto)) as bucket:
        bucket.store = bucket.receiver(durability="asserted", retention=60)
        bucket.store.claim("r", stamp(1)).write(b"old")
        yield bucket


@contextmanager
def round_trips(bucket, *sizes):
    """Expect exactly these numbers of requests, each group of which must be in flight together."""
    barriers = [barrier for size in sizes for barrier in [threading.Barrier(size, timeout=TIMEOUT)] * size]

    def meet(**_):
        barriers.pop(0).wait()

    bucket.client.meta.events.register("before-send.s3", meet)
    yield
    bucket.client.meta.events.unregister("before-send.s3", meet)
    assert barriers == []


def job(store, token, name="r"):
    handle = store.claim(name, stamp(token))
    handle.write((handle.read() or b"") + b"+")


def test_job_takes_five_round_trips_and_seven_if_it_sweeps(bucket):
    with round_trips(bucket, 1, 1, 2, 3, 1, 2, 2):
        job(bucket.store, 2)
    with round_trips(bucket, 1, 1, 2, 3, 1):
        job(bucket.store, 3)
    assert bucket.data() == b"old++"


def test_fresh_pointer_decides_although_the_expected_body_is_readable(bucket):
    handle = bucket.store.claim("r", stamp(2, None))
    bucket.receiver(durability="asserted", retention=60).apply_stamped("r", b"new", stamp(2, None))
    assert handle.read() == b"new"
    bucket.delete(".zkfence/r/pointer.json")
    with pytest.raises(MarkCorrupt):
        handle.write(b"late")
    assert len(bucket.bodies()) == 2


@pytest.mark.parametrize("is_versioned", [False, True])
def test_stale_write_leaves_no_object_behind(bucket, is_versioned):
    bucket.use_new_bucket()
    store = bucket.receiver(durability="asserted", retention=60)
    job(store, 1)
    if is_versioned:
        bucket.set_versioning()
    stale = store.claim("r", stamp(2))
    store.claim("r", stamp(3))
    before = bucket.client.list_object_versions(Bucket=bucket.name)["Versions"]
    with pytest.raises(StaleToken):
        stale.write(b"stale")
    assert bucket.client.list_object_versions(Bucket=bucket.name)["Versions"] == before


def test_eight_threads_fit_into_the_default_connection_pool(bucket):
    handles = [bucket.receiver(durability="asserted", retention=60).claim(f"r{n}", stamp(1)) for n in range(8)]
    for handle in handles:
        handle.write(b"older")
        handle.write(b"old")
    arrived, in_flight, peaks = threading.Barrier(8, timeout=TIMEOUT), [], []

    def count(request, **_):
        in_flight.append(request)
        if request.method == "GET" and request.url.endswith("pointer.json") and not arrived.broken:
            arrived.wait()  # every thread has now started its extra requests
        peaks.append(len(in_flight))
        try:
            return wire.send(request)
        finally:
            in_flight.remove(request)

    bucket.client.meta.events.register("before-send.s3", count)
    with closing(Wire(bucket.client)) as wire, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda handle: handle.write(b"new"), handles))
    assert max(peaks) <= 10


def test_requests_are_sent_in_turn_if_no_thread_can_start(bucket, monkeypatch):
    def refuse(*_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr("zkfence_receivers._object_store._threads._thread", SimpleNamespace(start_new_thread=refuse))
    job(bucket.store, 2)
    assert bucket.data() == b"old+"
