"""Names and the refusal of a cluster on a model of MinIO. check_minio.py runs the two classes on real servers."""

from contextlib import closing
from urllib.parse import urlsplit

import pytest
from botocore.awsrequest import AWSResponse

from tests.tools.tiers import slow
from zkfence_receivers import MarkCorrupt, UnsafeStore, UnverifiedStore

from .tools.bucket import Bucket, stamp
from .tools.models import imitate_minio
from .tools.wire import Raw, Wire, error_response, time_out


def model(server, drives):
    with closing(Bucket(server, retries={"total_max_attempts": 1})) as bucket:
        imitate_minio(bucket.client, drives)
        yield bucket


@pytest.fixture
def single(zkfence_moto):
    yield from model(zkfence_moto, drives=1)


@pytest.fixture
def cluster(zkfence_moto):
    yield from model(zkfence_moto, drives=3)


class TestOneDrive:
    def test_is_verified_without_a_warning(self, single):
        assert single.receiver().check() == "verified"

    def test_names_like_urls_and_paths_work(self, single):
        for name in ("https://example.com/feed", "/srv/report", "./report"):
            handle = single.store.claim(name, stamp(1))
            handle.write(name.encode())
            assert handle.read() == name.encode()


class TestCluster:
    def test_is_refused_unless_asserted_but_stays_readable(self, cluster):
        cluster.receiver(durability="asserted").claim("r", stamp(1)).write(b"data")
        store = cluster.receiver()
        with pytest.raises(UnsafeStore, match=r"this MinIO .* stale.*asserted"):
            store.claim("r", stamp(2))
        with store.snapshot("r").open("rb") as file:
            assert (file.read(), store.mark("r").token) == (b"data", 1)

    def test_is_refused_for_a_client_that_may_not_list(self, cluster):
        def send_anonymously(request, **_):
            del request.headers["Authorization"]

        cluster.client.meta.events.register("before-send.s3.ListObjectsV2", send_anonymously)
        with pytest.raises(UnsafeStore, match="this MinIO"):
            cluster.receiver()._check_settings()


def page(status, body=b"<html>Rejected<br></html>", **headers):
    return lambda request, **_: AWSResponse(request.url, status, headers, Raw(body))


def assert_job_warns(bucket, message):
    store = bucket.receiver()
    with pytest.warns(UnverifiedStore, match=message):
        store.claim("r", stamp(1)).write(b"data")
    assert (store.durability, bucket.data()) == ("unverified", b"data")


@pytest.mark.parametrize(
    "respond", [time_out, page(302, Location="/login"), page(200)], ids=["timeout", "redirect", "no quorum header"]
)
def test_minio_with_an_unreadable_health_endpoint_is_refused(single, respond):
    requests = []

    def proxy(request, **_):
        if urlsplit(request.url).path.startswith("/minio"):
            requests.append(request.url)
            return respond(request)
        return None

    for operation in ("GetObject", "HeadBucket"):
        single.client.meta.events.register(f"before-send.s3.{operation}", proxy)
    with pytest.raises(UnsafeStore, match=r"this MinIO .* /minio/health/cluster is unreadable"):
        single.receiver().claim("r", stamp(1))
    assert len(requests) == 1


@pytest.mark.parametrize(
    "respond",
    [time_out, page(200), page(200, b"<html>Rejected</html>"), *slow(page(502), page(406), page(302, Location="/"))],
)
def test_blocked_identification_causes_a_warning(cluster, respond):
    with closing(Wire(cluster.client)) as wire, wire.intercept("ListObjectsV2", ".probe", respond, respond):
        assert_job_warns(cluster, r"could not be identified.*\.probe")


def test_false_404_during_a_restart_advises_checking_the_nodes_before_a_recovery(cluster):
    cluster.store.claim("r", stamp(1)).write(b"data")
    with (
        closing(Wire(cluster.client)) as wire,
        wire.intercept("GetObject", "pointer.json", *[lambda _: error_response(404, "NoSuchKey")] * 2),
        pytest.raises(MarkCorrupt, match=r"nodes are up.*still missing.*zkfence docs deleted-pointer"),
    ):
        cluster.store.claim("r", stamp(2))
    assert cluster.store.claim("r", stamp(2)).read() == b"data"
