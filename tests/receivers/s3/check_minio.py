"""S3Receiver on real MinIO servers. Only `make test-current` runs this file."""

from contextlib import closing

import pytest

from tests.tools.nginx import LocalNginx
from zkfence_receivers import S3Receiver, UnsafeStore

from .test_minio import TestCluster, TestOneDrive  # noqa: F401  # they run with the fixtures below
from .tools.bucket import Bucket
from .tools.harness import DurableHarness, Slow
from .tools.servers import LocalMinio, connect


@pytest.fixture(scope="module")
def server():
    with LocalMinio() as server:
        yield server


@pytest.fixture(scope="module", params=[(3, 1), (1, 2)], ids=["three nodes", "two drives"])
def cluster_server(request):
    with LocalMinio(*request.param) as server:
        yield server


@pytest.fixture
def single(server):
    with closing(Bucket(server)) as bucket:
        yield bucket


@pytest.fixture
def cluster(cluster_server):
    with closing(Bucket(cluster_server)) as bucket:
        yield bucket


class TestConformance(Slow):
    @pytest.fixture
    def harness(self, server):
        with closing(DurableHarness(server)) as harness:
            yield harness


def check_behind_nginx(server, rule=""):
    settings = f"""server {{
        listen 8700;
        location = /mark {{ return 401; }}  # the readiness check of LocalNginx
        {rule}
        location / {{ proxy_set_header Host $http_host; proxy_pass {server.url}; }}
    }}"""
    with LocalNginx(settings, []) as nginx, closing(connect(nginx.url)) as client:
        return S3Receiver(client, server.bucket).check()


def test_one_drive_is_verified_behind_nginx(server):
    assert check_behind_nginx(server) == "verified"


def test_cluster_is_refused_behind_nginx(cluster_server):
    with pytest.raises(UnsafeStore, match="this MinIO"):
        check_behind_nginx(cluster_server)


def test_minio_with_a_redirected_health_endpoint_is_refused(server):
    with pytest.raises(UnsafeStore, match=r"this MinIO .* redirected"):
        check_behind_nginx(server, "location /minio { return 302 /login; }")
