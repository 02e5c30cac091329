"""The requests that identify an S3 service, on a service that is not MinIO."""

import warnings
from contextlib import closing

import pytest
from botocore.awsrequest import AWSResponse

from zkfence_receivers import UnverifiedStore

from .tools.bucket import Bucket, stamp
from .tools.wire import Raw


@pytest.fixture
def bucket(zkfence_moto):
    with closing(Bucket(zkfence_moto, retries={"total_max_attempts": 1})) as bucket:
        yield bucket


def respond_to_identification(bucket, status):
    """Respond with ``status`` and no S3 error document."""

    def respond(request, **_):
        return AWSResponse(request.url, status, {}, Raw(b"")) if ".probe" in request.url else None

    bucket.client.meta.events.register("before-send.s3.ListObjectsV2", respond)


def test_bare_403_causes_no_warning(bucket):
    respond_to_identification(bucket, 403)
    assert bucket.receiver().check() == "verified"


def test_with_warnings_as_errors_every_request_fails(bucket):
    respond_to_identification(bucket, 406)
    store = bucket.receiver()
    with warnings.catch_warnings(action="error", category=UnverifiedStore):
        for token in (1, 2):
            with pytest.raises(UnverifiedStore, match="could not be identified"):
                store.claim("r", stamp(token))
