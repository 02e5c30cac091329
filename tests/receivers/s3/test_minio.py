"""Names and the cluster warning on a model of MinIO. check_minio.py runs the two classes on real servers."""

import re
import warnings
from contextlib import closing
from urllib.parse import urlsplit

import pytest
from botocore.awsrequest import AWSResponse

from tests.tools.pages import page_path
from tests.tools.tiers import slow
from zkfence_receivers import MarkCorrupt, UnverifiedStore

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


def filter_as_documented():
    [statement] = re.findall(r"`(warnings\.filterwarnings.*?)`", page_path("s3.md").read_text())
    exec(statement, {"warnings": warnings})


class TestOneDrive:
    def test_is_verified_without_a_warning(self, single):
        assert single.receiver().check() == "verified"

    def test_names_like_urls_and_paths_work(self, single):
        for name in ("https://example.com/feed", "/srv/report", "./report"):
            handle = single.store.claim(name, stamp(1))
            handle.write(name.encode())
            assert handle.read() == name.encode()


class TestCluster:
    def test_warns_once_and_is_usable(self, cluster):
        store = cluster.receiver()
        with pytest.warns(UnverifiedStore, match=r"^this MinIO .* stale"):
            handle = store.claim("r", stamp(1))
        handle.write(b"data")
        assert (store.durability, cluster.data()) == ("unverified", b"data")

    def test_warns_a_client_that_may_not_list(self, cluster):
        def send_anonymously(request, **_):
            del request.headers["Authorization"]

        cluster.client.meta.events.register("before-send.s3.ListObjectsV2", send_anonymously)
        with pytest.warns(UnverifiedStore, match="this MinIO"):
            cluster.receiver()._check_settings()

    @pytest.mark.parametrize("shown", ["the lifecycle rules", "this MinIO"])
    def test_filter_for_one_warning_does_not_hide_the_other(self, cluster, shown):
        with (
            closing(Wire(cluster.client)) as wire,
            wire.intercept("GetBucketLifecycleConfiguration", "", lambda _: error_response(403, "AccessDenied")),
            warnings.catch_warnings(record=True, action="always", category=UnverifiedStore) as caught,
        ):
            filter_as_documented() if "lifecycle" in shown else warnings.filterwarnings("ignore", "the lifecycle rules")
            assert cluster.receiver().check() == "unverified"
        [message] = [str(each.message) for each in caught]
        assert message.startswith(shown)
        assert ("asserted" in message) == ("lifecycle" in shown)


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
def test_unreadable_health_endpoint_causes_a_warning(single, respond):
    requests = []

    def proxy(request, **_):
        if urlsplit(request.url).path.startswith("/minio"):
            requests.append(request.url)
            return respond(request)
        return None

    for operation in ("GetObject", "HeadBucket"):
        single.client.meta.events.register(f"before-send.s3.{operation}", proxy)
    assert_job_warns(single, r"^this MinIO .* /minio/health/cluster is unreadable")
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
