"""S3 requests when no more threads can start, and when many threads share the client of a store URL."""

import asyncio
import http.client
import threading
from contextlib import closing

import pytest

from tests.tools.thread_limit import thread_limit
from tests.tools.waiting import TIMEOUT
from zkfence_receivers import StoreFailed, aio, open_receiver

from .tools.bucket import Bucket, stamp


class TimeLimit(Exception):
    pass


@pytest.fixture
def bucket(zkfence_moto):
    with closing(Bucket(zkfence_moto)) as bucket:
        yield bucket


def test_published_write_needs_no_thread(bucket):
    handle = bucket.receiver(durability="asserted", publish=True).claim("r", stamp(1))
    with thread_limit():
        handle.write(b"new")
    assert (bucket.data(), bucket.get(f"{bucket.prefix}/r")) == (b"new", b"new")


def test_first_request_fails_cleanly_if_the_store_cannot_be_tested(bucket):
    store = bucket.receiver()
    with thread_limit(spare=2), pytest.raises(StoreFailed, match="limit on threads"):
        store.claim("r", stamp(1))
    assert bucket.listed() == []


def test_time_limit_is_not_replaced_by_the_failure_to_start_its_cleanup(bucket):
    def interrupt(**_):
        raise TimeLimit

    handle = bucket.store.claim("r", stamp(1))
    bucket.client.meta.events.register("before-call.s3.PutObject", interrupt)
    with thread_limit(), pytest.raises(TimeLimit) as raised, handle.open("wb") as file:
        file.write(b"new")
    assert (handle.read(), getattr(raised.value, "__notes__", [])) == (None, [])


@pytest.fixture
def url(bucket, zkfence_moto, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "local")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "local")
    return f"s3://{bucket.name}/{bucket.prefix}?endpoint_url={zkfence_moto.url}&region=us-east-1&durability=asserted"


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "timeout"), [("legacy", 60), ("standard", 3.1)])
def test_store_from_a_url_keeps_the_configured_connect_timeout(url, monkeypatch, mode, timeout):
    monkeypatch.setenv("AWS_DEFAULTS_MODE", mode)
    with open_receiver(url) as store:
        assert store._client.meta.config.connect_timeout == timeout


@pytest.mark.slow
def test_store_from_a_url_keeps_a_connection_for_each_thread(url, monkeypatch, caplog):
    together = threading.Barrier(64, timeout=TIMEOUT)
    request = http.client.HTTPConnection.getresponse

    def get_response(connection):
        together.wait()  # every thread has now taken a connection
        return request(connection)

    async def main():
        async with aio.open_receiver(url) as store:
            return await asyncio.gather(*(store.mark(f"r{number}") for number in range(64)))

    monkeypatch.setattr(http.client.HTTPConnection, "getresponse", get_response)
    assert asyncio.run(main()) == 64 * [None]
    assert "pool is full" not in caplog.text
