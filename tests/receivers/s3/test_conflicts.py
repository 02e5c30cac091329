"""A 409 that asks for a retry is not taken for a failed condition, whichever conditional write receives it."""

from contextlib import closing

import pytest

from tests.receivers.object_store.tools.google import google
from zkfence_receivers import ObjectStoreReceiver, Token

from .tools.bucket import Bucket, stamp
from .tools.wire import error_response


def every_other_attempt():
    rejected = set()

    def should_reject(request):
        rejected.symmetric_difference_update({request})
        return request in rejected

    return should_reject


def use_every_conditional_write(store):
    assert store.check() == "verified"
    store.claim("r", stamp(1)).write(b"first")
    first = store.snapshot("r")
    store.claim("r", stamp(2)).write(b"second")
    store.reset_mark("r", expect=Token(2), to=Token(1), reason="a test")
    with store.claim("r", stamp(3)).open("wb") as file:
        file.write(b"third")
    assert store.sweep("r") == 0
    with first.open("rb") as file:
        assert file.read() == b"first"
    assert store.claim("r", stamp(4)).read() == b"third"


@pytest.mark.slow
@pytest.mark.parametrize("code", ["ConditionalRequestConflict", "OperationAborted"])
def test_s3_conflicts_are_retried(zkfence_moto, code):
    should_reject = every_other_attempt()

    def respond(request, **_):
        return error_response(409, code) if should_reject(request.url) else None

    with closing(Bucket(zkfence_moto)) as bucket:
        bucket.client.meta.events.register("before-send.s3.PutObject", respond)
        use_every_conditional_write(bucket.receiver(retention=60))


def test_obstore_conflicts_are_retried():
    should_reject = every_other_attempt()
    with google() as cloud:
        cloud.interceptor = lambda request: 409 if request.command == "PUT" and should_reject(request.key) else None
        use_every_conditional_write(ObjectStoreReceiver(cloud.store()))
