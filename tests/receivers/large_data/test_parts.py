"""Multipart upload sizes for very large streams, scaled down so that one byte represents one MiB."""

# ruff: noqa: PT012  # the exception is raised when the block exits

from contextlib import closing
from types import SimpleNamespace

import obstore
import pytest
from obstore.store import MemoryStore

from tests.tools.tiers import slow
from zkfence_receivers import StoreFailed
from zkfence_receivers._object_store import _s3_multipart, _staged
from zkfence_receivers.conformance import Grant

from .tools.backends import S3, Obstore

GIB = 2**10


@pytest.fixture(autouse=True)
def _scale(monkeypatch):
    def immediately(future, call):
        future.set_result(call())

    monkeypatch.setattr(_staged, "PART", _staged.PART // 2**20)
    monkeypatch.setattr(_s3_multipart, "_LARGEST_PART", 5 * GIB)
    monkeypatch.setattr(_s3_multipart, "in_thread_or_here", immediately)


@pytest.fixture
def parts():
    return []


@pytest.fixture
def backend(request, parts, monkeypatch):
    """Yield a backend that records the size of each part and has no minimum part size."""
    if request.param == "obstore":

        def open_writer(store, key, *, buffer_size, **_):
            def write(data):
                assert len(data) <= buffer_size  # obstore uses buffer_size as its part size.
                parts.append(len(data))

            return SimpleNamespace(write=write, close=lambda: obstore.put(store, key, bytes(sum(parts))))

        monkeypatch.setattr(obstore, "open_writer", open_writer)
        yield Obstore(MemoryStore())
        return
    server = request.getfixturevalue("zkfence_s3")
    with closing(server.client()) as client:
        if request.param == "r2":
            monkeypatch.setattr(client.meta.config, "region_name", "auto")
        client.create_multipart_upload = client.abort_multipart_upload = lambda **_: {"UploadId": "1"}
        client.upload_part = lambda **request: parts.append(len(request["Body"])) or {}
        client.complete_multipart_upload = lambda **request: client.put_object(
            Bucket=server.bucket, Key=request["Key"], Body=bytes(sum(parts))
        )
        yield S3(client, server.bucket)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "mode", "size"),
    [
        ("s3", "wb", 100 * GIB),
        ("r2", "wb", 160_000),
        ("obstore", "wb", 160_000),
        ("s3", "w+b", 1000 * GIB),
        ("obstore", "w+b", 1000 * GIB),
    ],
    indirect=["backend"],
)
def test_parts_have_equal_size(store, parts, mode, size):
    with store.claim("r", Grant(5)).open(mode) as file:
        file.write(bytes(size))
    assert (store.size("r"), set(parts[:-1])) == (size, {max(parts)})
    assert len(parts) <= 10_000


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["s3"], indirect=True)
def test_part_size_grows_for_large_streams_on_s3(store, parts):
    with store.claim("r", Grant(5)).open("wb") as file:
        file.write(bytes(8000 * GIB))
    assert (store.size("r"), max(parts)) == (8000 * GIB, 5 * GIB)
    assert len(parts) <= 10_000


@pytest.mark.parametrize("backend", ["obstore", *slow("r2")], indirect=True)
def test_stream_fails_immediately_at_part_limit(backend, store):
    with pytest.raises(StoreFailed, match=r"10,000 parts.*w\+b"), store.claim("r", Grant(5)).open("wb") as file:
        file.write(bytes(160_001))
        file.flush()
        pytest.fail("the stream grew beyond the limit")
    assert (store.snapshot("r"), backend.versions()) == (None, 0)
