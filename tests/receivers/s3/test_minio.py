"""Names and the cluster warning on a model of MinIO. check_minio.py runs the two classes on real servers."""

import re
import warnings
from contextlib import closing

import pytest

from tests.tools.pages import ROOT
from zkfence_receivers import MarkCorrupt, StoreFailed, UnverifiedStore

from .tools.bucket import Bucket, stamp
from .tools.models import imitate_minio
from .tools.wire import Wire, error_response, time_out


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
    [statement] = re.findall(r"`(warnings\.filterwarnings.*?)`", (ROOT / "docs" / "s3.md").read_text())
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
            assert cluster.receiver().check() == "unverified"

    def test_documented_filter_hides_only_this_warning(self, cluster):
        filter_as_documented()
        assert cluster.receiver().check() == "unverified"
        with (
            closing(Wire(cluster.client)) as wire,
            wire.intercept("GetBucketLifecycleConfiguration", "", lambda _: error_response(403, "AccessDenied")),
            pytest.raises(UnverifiedStore, match=r"lifecycle rules.*this MinIO"),  # the tests turn warnings into errors
        ):
            cluster.receiver().check()


def test_unreachable_health_endpoint_causes_the_warning(single):
    with (
        closing(Wire(single.client)) as wire,
        wire.intercept("GetObject", "/minio/health/", time_out),
        pytest.warns(UnverifiedStore, match="this MinIO"),
    ):
        assert single.receiver().check() == "unverified"


def test_proxy_error_does_not_make_a_cluster_verified(cluster):
    with (
        closing(Wire(cluster.client)) as wire,
        wire.intercept("ListObjectsV2", ".probe", lambda _: error_response(502, "502")),
        pytest.raises(StoreFailed),
    ):
        cluster.receiver().check()


def test_false_404_during_a_restart_advises_checking_the_nodes_before_a_recovery(cluster):
    cluster.store.claim("r", stamp(1)).write(b"data")
    with (
        closing(Wire(cluster.client)) as wire,
        wire.intercept("GetObject", "pointer.json", *[lambda _: error_response(404, "NoSuchKey")] * 2),
        pytest.raises(MarkCorrupt, match=r"nodes are up.*still missing.*Recovering a deleted pointer"),
    ):
        cluster.store.claim("r", stamp(2))
    assert cluster.store.claim("r", stamp(2)).read() == b"data"
