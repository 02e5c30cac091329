"""boto3 renews an assumed role's credentials before an attempt, and raises the error of STS if that fails."""

from contextlib import closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import boto3
import pytest
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.credentials import RefreshableCredentials
from botocore.exceptions import ClientError

from tests.tools.lossy_proxy import Proxy
from zkfence_receivers import OutcomeUnknown, S3Receiver, StoreFailed

from .tools.bucket import Bucket, stamp
from .tools.wire import Raw

PROFILES = """
[default]
region = us-east-1
role_arn = arn:aws:iam::123456789012:role/worker
source_profile = base
[profile base]
aws_access_key_id = dummy
aws_secret_access_key = dummy
"""
GRANTED = """<AssumeRoleResponse><AssumeRoleResult><Credentials>
<AccessKeyId>dummy</AccessKeyId><SecretAccessKey>dummy</SecretAccessKey><SessionToken>dummy</SessionToken>
<Expiration>{:%Y-%m-%dT%H:%M:%SZ}</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"""
FAILED = "<ErrorResponse><Error><Code>{}</Code></Error></ErrorResponse>"
DENIED, UNAVAILABLE = (403, FAILED.format("AccessDenied")), (503, FAILED.format("ServiceUnavailable"))


@pytest.fixture
def bucket(zkfence_moto):
    with closing(Bucket(zkfence_moto)) as bucket:
        bucket.store.apply_stamped("r", b"old", stamp(7))
        yield bucket


@pytest.fixture
def worker(zkfence_moto, bucket, monkeypatch, tmp_path, closed_address):
    """A receiver whose credentials expire so soon that every attempt renews them. STS first uses up ``failures``."""
    (tmp_path / "config").write_text(PROFILES)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setenv("AWS_ENDPOINT_URL_STS", f"http://{closed_address}")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    failures = []

    def assume_role(request, **_):
        status, body = failures.pop() if failures else (200, GRANTED.format(datetime.now(UTC) + timedelta(minutes=5)))
        return AWSResponse(request.url, status, {}, Raw(body.encode()))

    session = boto3.Session()
    session.events.register("before-send.sts.AssumeRole", assume_role)
    config = Config(retries={"total_max_attempts": 2, "mode": "standard"})
    with (
        Proxy(zkfence_moto.port) as proxy,
        closing(session.client("s3", endpoint_url=f"http://127.0.0.1:{proxy.port}", config=config)) as client,
    ):
        store = S3Receiver(client, bucket.name, prefix=bucket.prefix, retention=0, durability="asserted")
        yield SimpleNamespace(store=store, proxy=proxy, failures=failures, events=client.meta.events)


def fail_before_pointer_is_sent(worker, failure):
    """Make STS fail from the moment that the body is stored, so that the first attempt for the pointer fails."""

    def fail(**_):
        worker.events.unregister("after-call.s3.PutObject", fail)
        worker.failures.append(failure)

    worker.events.register("after-call.s3.PutObject", fail)


def test_denied_renewal_for_retry_of_applied_write_is_unknown_and_keeps_body(bucket, worker):
    # The retry and the reread of the pointer fail. A cleanup of the new body would then succeed.
    worker.proxy.lose_reply('"history"', then=lambda: worker.failures.extend([DENIED] * 2))
    with pytest.raises(OutcomeUnknown):
        worker.store.apply_stamped("r", b"new", stamp(8))
    assert bucket.data() == b"new"


def test_denied_renewal_before_first_attempt_changes_nothing(bucket, worker):
    fail_before_pointer_is_sent(worker, DENIED)
    with pytest.raises(StoreFailed, match="nothing was changed") as raised:
        worker.store.apply_stamped("r", b"new", stamp(8))
    assert isinstance(raised.value.__cause__, ClientError)
    assert bucket.data() == b"old"


def test_throttled_renewal_is_retried(bucket, worker):
    fail_before_pointer_is_sent(worker, UNAVAILABLE)
    worker.store.apply_stamped("r", b"new", stamp(8))
    assert (bucket.data(), worker.failures) == (b"new", [])


def test_renewal_that_returns_expired_credentials_changes_nothing(bucket, monkeypatch):
    def renew():
        return {"access_key": "dummy", "secret_key": "dummy", "token": "dummy", "expiry_time": "2000-01-01T00:00:00Z"}

    with monkeypatch.context() as patch, pytest.raises(StoreFailed, match="still expired"):  # noqa: PT012
        expired = RefreshableCredentials.create_from_metadata(renew(), renew, "test")
        patch.setattr(bucket.client._request_signer, "_credentials", expired)
        bucket.store.apply_stamped("r", b"new", stamp(8))
    assert bucket.data() == b"old"
