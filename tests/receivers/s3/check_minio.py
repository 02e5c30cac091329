"""S3Receiver on real MinIO servers. Only `make test-current` runs this file."""

import http.client
import socket
from contextlib import closing
from urllib.parse import quote

import pytest
import trustme

from tests.tools.nginx import LocalNginx
from tests.tools.pages import blocks, page_path
from zkfence_receivers import ReceiverError, S3Receiver, StoreFailed, UnsafeStore

from .test_minio import TestCluster, TestOneDrive  # noqa: F401  # they run with the fixtures below
from .test_publish import TestCopies, check_that_aborts_are_ordered, other, site  # noqa: F401
from .tools.bucket import Bucket, stamp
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


def test_abort_and_completion_of_an_upload_are_ordered(site):  # noqa: F811
    check_that_aborts_are_ordered(site)


def test_policy_of_the_manual_opens_only_the_copies(server, single):
    def status(path, query=""):
        with closing(http.client.HTTPConnection(server.host, server.port)) as connection:
            connection.request("GET", f"/{single.name}/{quote(path)}{query}")
            return connection.getresponse().status

    single.use_new_bucket()
    single.set_versioning()
    single.client.put_object(Bucket=single.name, Key="private.csv", Body=b"private")
    [policy] = (block.code for block in blocks(page_path("publishing.md")) if block.language == "json")
    single.client.put_bucket_policy(Bucket=single.name, Policy=policy.replace("my-bucket", single.name))
    single.prefix = "reports"
    handle = single.receiver(publish=True).claim("2027/sales report.csv", stamp(1))
    handle.write(b"report")
    single.receiver(prefix="reports/nested").claim("pay.csv", stamp(1)).write(b"private")
    statuses = {key: status(f"reports/{key}") for key in single.listed()}
    assert (statuses.pop("2027/sales report.csv"), set(statuses.values())) == (200, {403})
    assert (status("private.csv"), status(""), handle.read()) == (403, 403, b"report")
    version = single.client.head_object(Bucket=single.name, Key="reports/2027/sales report.csv")["VersionId"]
    single.receiver().unpublish("2027/sales report.csv")
    assert status("reports/2027/sales report.csv", f"?versionId={version}") == 403


def test_count_of_tags_stops_an_account_that_cannot_read_them(site):  # noqa: F811
    site.upload("r", b"original", Tagging="team=sales")
    with site.denying("GetObjectTagging"), pytest.raises(ReceiverError, match="/r has tags"):
        site.store.adopt("r", stamp(1))


def nginx_before(server, rule):
    settings = f"""server {{
        listen 8700;
        location = /mark {{ return 401; }}  # the readiness check of LocalNginx
        {rule}
        location / {{ proxy_set_header Host $http_host; proxy_pass {server.url}; }}
    }}"""
    return LocalNginx(settings, [])


def check_behind_nginx(server, rule=""):
    with nginx_before(server, rule) as nginx, closing(connect(nginx.url)) as client:
        return S3Receiver(client, server.bucket).check()


def test_one_drive_is_verified_behind_nginx(server):
    assert check_behind_nginx(server) == "verified"


def test_cluster_is_refused_behind_nginx(cluster_server):
    with pytest.raises(UnsafeStore, match="this MinIO"):
        check_behind_nginx(cluster_server)


def test_minio_with_a_redirected_health_endpoint_is_refused(server):
    with pytest.raises(UnsafeStore, match=r"this MinIO .* redirected"):
        check_behind_nginx(server, "location /minio { return 302 /login; }")


def test_small_puts_over_https_follow_a_redirect_and_report_a_rejection(server, tmp_path, monkeypatch):
    """These PUTs do not wait for 100 Continue, so nginx responds while their bodies are on the way."""
    authority, pem = trustme.CA(), tmp_path / "server.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    rule = f"""
        listen 127.0.0.1:{port} ssl; ssl_certificate {pem}; ssl_certificate_key {pem};
        add_header x-amz-bucket-region eu-west-1 always;
        set $summary "$request_method $uri $http_authorization";
        if ($summary ~ "^PUT .*/us-east-1/") {{ return 301; }}
        if ($summary ~ "^PUT .*/denied/") {{ return 403; }}"""
    with nginx_before(server, rule), closing(connect(f"https://127.0.0.1:{port}")) as client:
        store = S3Receiver(client, server.bucket, prefix="https", durability="asserted")
        handle = store.claim("r", stamp(1))
        with pytest.raises(StoreFailed, match="403"):
            store.claim("denied", stamp(1))
        handle.write(b"data")
        assert (handle.read(), store.mark("denied")) == (b"data", None)
