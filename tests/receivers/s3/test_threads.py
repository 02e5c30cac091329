"""The receiver's extra threads delay no time limit, leave nothing behind, and do not disturb the program's own."""

import logging
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from botocore.exceptions import HTTPClientError
from urllib3.exceptions import ClosedPoolError

from tests.tools.waiting import TIMEOUT, eventually
from zkfence_receivers import S3Receiver, StoreFailed

from .tools.bucket import Bucket, stamp
from .tools.wire import Wire, error_response, time_out


class TimeLimit(Exception):
    """Like the exceptions that Celery and RQ raise from a signal handler."""


@pytest.fixture
def bucket(zkfence_moto):
    with closing(Bucket(zkfence_moto, retries={"mode": "legacy", "total_max_attempts": 1})) as bucket:
        bucket.store = bucket.receiver(durability="asserted", retention=60)
        bucket.store.claim("r", stamp(1)).write(b"old")
        bucket.handle = bucket.store.claim("r", stamp(2))
        yield bucket


@contextmanager
def stalled(bucket, *, after=0, attempts=1, error=TimeLimit):
    """Answer ``after`` requests of this thread, and interrupt its next one. Other threads wait until the block ends."""
    main, resumed, sent = threading.current_thread(), threading.Event(), []
    pool = type(bucket.client._endpoint.http_session._manager.connection_from_url(bucket.client.meta.endpoint_url))
    send = pool.urlopen

    def stall(*arguments, **options):
        if threading.current_thread() is not main:
            assert after or resumed.wait(TIMEOUT)
        else:
            sent.append(arguments[1:])
            if len(sent) > after:
                raise error
        return send(*arguments, **options)

    with mock.patch.object(pool, "urlopen", stall):
        yield
        assert len(sent) == after + attempts, "the interrupted thread must not wait for the store again"
        resumed.set()


def test_time_limit_does_not_wait_for_the_upload_which_is_removed_later(bucket):
    before, deleted = bucket.listed(), []
    bucket.client.meta.events.register("after-call.s3.DeleteObject", lambda **_: deleted.append(None))
    with stalled(bucket), pytest.raises(TimeLimit):
        bucket.handle.write(b"new")
    eventually(lambda: len(deleted) == 2, "the body and its marker are deleted")
    assert bucket.listed() == before
    bucket.handle.write(b"next")
    assert bucket.data() == b"next"


def test_time_limit_ends_a_read_and_a_first_request(bucket):
    for request in (bucket.handle.read, lambda: bucket.receiver().claim("r", stamp(3))):
        with stalled(bucket), pytest.raises(TimeLimit):
            request()
    assert bucket.handle.read() == b"old"


@pytest.mark.parametrize("mode", ["legacy", "standard"])
def test_time_limit_is_not_retried_but_the_programs_own_calls_are_unchanged(zkfence_moto, mode):
    with closing(Bucket(zkfence_moto, retries={"mode": mode, "total_max_attempts": 2})) as bucket:
        with stalled(bucket), pytest.raises(TimeLimit):
            bucket.store.mark("r")
        with stalled(bucket, attempts=1 + (mode == "standard")), pytest.raises(HTTPClientError):
            bucket.listed()


@pytest.mark.parametrize("error", [ClosedPoolError(None, "closed"), RuntimeError(), TimeoutError()], ids=repr)
def test_error_that_a_network_library_could_raise_is_a_failed_call(bucket, error):
    with stalled(bucket, error=error), pytest.raises(StoreFailed):
        bucket.store.mark("r")


def test_time_limit_during_the_commit_keeps_the_body_that_the_pointer_may_name(bucket):
    with stalled(bucket, after=1), pytest.raises(TimeLimit):
        bucket.handle.write(b"new")
    assert len(bucket.bodies()) == 2


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_time_limit_does_not_wait_for_a_stream_to_be_discarded(bucket, mode):
    deleted = threading.Event()
    bucket.client.meta.events.register("after-call.s3.DeleteObject", lambda **_: deleted.set())
    block = bucket.handle.open(mode)
    block.__enter__().write(b"new")
    with stalled(bucket), pytest.raises(TimeLimit):
        block.__exit__(None, None, None)
    assert deleted.wait(TIMEOUT)
    assert (bucket.data(), len(bucket.bodies())) == (b"old", 1)


@pytest.mark.parametrize("fail", [time_out, lambda _: error_response(403, "AccessDenied")], ids=["timeout", "denied"])
def test_objects_that_were_stored_before_the_write_failed_are_removed(bucket, fail):
    before, stored = bucket.listed(), threading.Barrier(3, timeout=TIMEOUT)
    bucket.client.meta.events.register("after-call.s3.PutObject", lambda **_: stored.wait())

    def fail_last(request):
        stored.wait()
        return fail(request)

    with (
        closing(Wire(bucket.client)) as wire,
        wire.intercept("GetObject", "pointer.json", fail_last),
        pytest.raises(StoreFailed),
    ):
        bucket.handle.write(b"new")
    eventually(lambda: bucket.listed() == before, "the body and its marker are deleted")


@pytest.mark.parametrize("denied", ["pointer", "upload", None])
def test_objects_are_removed_before_the_error_reaches_a_program_that_may_exit(bucket, denied):
    def stream():
        with bucket.handle.open("wb") as file:
            file.write(b"new")
            if not denied:
                raise LookupError

    before, deleters = bucket.listed(), set()
    bucket.client.meta.events.register(
        "after-call.s3.DeleteObject", lambda **_: deleters.add(threading.current_thread())
    )
    call = ("GetObject", "pointer.json") if denied == "pointer" else ("PutObject", "/body/")
    with (
        closing(Wire(bucket.client)) as wire,
        wire.intercept(*call, lambda _: error_response(403, "AccessDenied")),
        pytest.raises(StoreFailed if denied else LookupError),
    ):
        bucket.handle.write(b"new") if denied == "pointer" else stream()
    assert (deleters, bucket.listed()) == ({threading.current_thread()}, before)


def test_debug_logging_leaves_no_thread_that_cannot_be_joined(bucket, caplog):
    caplog.set_level(logging.DEBUG, "botocore")
    used = set()
    bucket.client.meta.events.register("before-send.s3", lambda **_: used.add(threading.current_thread()))
    bucket.handle.write(b"new")
    used.remove(threading.current_thread())
    for thread in used:
        thread.join(TIMEOUT)
    assert used
    assert used.isdisjoint(threading.enumerate())


@pytest.mark.parametrize("kind", [mock.Mock, mock.MagicMock])
def test_client_may_be_a_mock(bucket, kind):
    client = kind(spec=bucket.client, wraps=bucket.client)
    client.meta = kind(endpoint_url=bucket.client.meta.endpoint_url)
    client.meta.service_model.service_name = "s3"
    S3Receiver(client, bucket.name, prefix=bucket.prefix, durability="asserted").claim("r", stamp(3)).write(b"new")
    assert bucket.data() == b"new"


def test_program_may_mock_threads(bucket):
    with mock.patch("threading.Thread"):
        bucket.handle.write(b"new")
    assert bucket.data() == b"new"


@pytest.mark.slow
def test_receiver_works_in_an_interpreter_pool(bucket, zkfence_moto):
    task = f"""if True:
        import boto3
        from zkfence_receivers import S3Receiver, Stamp, Token

        keys = dict(aws_access_key_id="local", aws_secret_access_key="local", region_name="us-east-1")
        client = boto3.client("s3", endpoint_url={zkfence_moto.url!r}, **keys)
        store = S3Receiver(client, {bucket.name!r}, prefix={bucket.prefix!r})
        store.claim("r", Stamp(Token(3), "n/l")).write(b"new")
    """
    program = f"""if True:
        from concurrent.futures import InterpreterPoolExecutor

        with InterpreterPoolExecutor(1) as pool:
            pool.submit(exec, {task!r}, {{}}).result()
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
    assert bucket.data() == b"new"
