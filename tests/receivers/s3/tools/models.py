"""Models that make moto respond to one client like Ceph or MinIO. The check_*.py files run their cases for real."""

import threading
from urllib.parse import parse_qs, urlsplit

from botocore.awsrequest import AWSResponse

from .wire import Raw, error_response


def imitate_ceph(client, release):
    """Ceph 18 rejects quoted ETags, and responds to the losers of a race with status 500.

    With versioning, Ceph 20 lets racing pointer writes all succeed. A write outside the main thread counts as racing.
    """
    versioned = threading.Event()

    def is_racing():
        return threading.current_thread() is not threading.main_thread()

    def before_put(request, **_):
        if release == 18 and b'"' in request.headers.get("If-Match", b""):
            return error_response(412, "PreconditionFailed")
        if release == 20 and versioned.is_set() and is_racing() and request.url.endswith("pointer.json"):
            request.headers.pop("If-Match", None)
        return None

    def after_put(http_response, parsed, **_):
        if release == 18 and http_response.status_code == 412 and is_racing():
            parsed["Error"]["Code"], parsed["ResponseMetadata"]["HTTPStatusCode"] = "UnknownError", 500

    def after_get(parsed, **_):
        parsed["ResponseMetadata"]["HTTPHeaders"]["x-rgw-object-type"] = "Normal"

    events = client.meta.events
    events.register("before-send.s3.PutObject", before_put)
    events.register("after-call.s3.PutObject", after_put)
    events.register("after-call.s3.GetObject", after_get)
    events.register("after-call.s3.PutBucketVersioning", lambda **_: versioned.set())


def imitate_minio(client, drives):
    """MinIO rejects some keys, and has a health endpoint. The Server header is not MinIO's, as behind a proxy."""

    def respond(request, **_):
        url = urlsplit(request.url)
        [prefix] = parse_qs(url.query).get("prefix", [""])
        if {".", ".."} & set(prefix.split("/")):
            return error_response(400, "XMinioInvalidResourceName")
        if "Authorization" not in request.headers:
            return error_response(403, "AccessDenied")
        if "//" in prefix:
            return error_response(400, "XMinioInvalidObjectName")
        if url.path == "/minio/health/cluster":
            return AWSResponse(request.url, 200, {"X-Minio-Write-Quorum": str(drives // 2 + 1)}, Raw())
        return None

    client.meta.events.register("before-send.s3", respond)
