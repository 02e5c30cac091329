"""Mode "w+b" supports seeking. In mode "wb", an attempt to seek prevents the commit."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import io
import os
import tempfile
import tracemalloc
import wave
import zipfile
from contextlib import suppress

import pytest

from zkfence_receivers import FileReceiver, MemoryReceiver, StaleToken, StoreFailed
from zkfence_receivers.conformance import Grant


@pytest.fixture
def buffered():
    handle = MemoryReceiver().claim("r", Grant(5))
    handle.write(b"old")
    return handle


def record(file):
    with wave.open(file, "wb") as recording:
        recording.setparams((1, 2, 8000, 0, "NONE", ""))
        for _ in range(3):
            recording.writeframes(b"ab" * 100_000)  # Seeks back to update the header.


def archive(file):
    for name in "ab":
        with zipfile.ZipFile(file, "a") as zipped:
            zipped.writestr(zipfile.ZipInfo(name), "text")


def resize(file):
    file.write(b"0123456789")
    file.truncate(4)
    file.write(b"after a hole")
    file.seek(1)
    file.write(file.read(2))
    file.truncate(100)


def test_seekable_stream_matches_regular_file(store, buffered, tmp_path):
    handles = store.claim("r", Grant(5)), buffered
    for write in (record, archive, resize):
        with (tmp_path / "plain").open("w+b") as file:
            write(file)
        for handle in handles:
            with handle.open("w+b") as file, file:
                write(file)
            assert handle.read() == (tmp_path / "plain").read_bytes()


def test_text_stream_can_seek(buffered):
    with buffered.open("w+") as file:
        file.write("? rows: café")
        file.seek(0)
        file.write("1")
    assert buffered.read().decode() == "1 rows: café"


@pytest.mark.parametrize(
    ("mode", "call"),
    [
        ("wb", lambda file: file.seek(0)),
        ("wb", lambda file: file.seek(-1, os.SEEK_CUR)),
        ("wb", lambda file: file.seek(4, os.SEEK_END)),
        ("wb", lambda file: file.truncate(1)),
        ("w", lambda file: file.seek(0)),
        ("w", lambda file: file.truncate(0)),
    ],
)
def test_suppressed_seek_error_prevents_commit(buffered, mode, call):
    with pytest.raises(io.UnsupportedOperation, match=r"w\+b"), buffered.open(mode) as file:
        file.write(b"head" if "b" in mode else "head")
        with suppress(OSError):
            call(file)
    assert buffered.read() == b"old"


def test_checking_for_seek_support_does_not_prevent_commit(buffered):
    with buffered.open("wb") as file:
        file.write(b"new")
        for probe in (lambda: file.seek(3), lambda: file.seek(0, os.SEEK_END), file.truncate, file.read):
            with pytest.raises(io.UnsupportedOperation, match=r"w\+b"):
                probe()
    assert buffered.read() == b"new"


def test_seek_error_masked_by_extension_module_is_reraised(buffered):
    with pytest.raises(io.UnsupportedOperation, match=r"w\+b"), buffered.open("wb") as file:
        with suppress(OSError):
            file.seek(0, os.SEEK_END)
        raise SystemError("returned a result with an exception set")


@pytest.mark.parametrize("method", ["write", "readinto", "seek", "truncate"])
def test_suppressed_temporary_file_error_prevents_commit(buffered, monkeypatch, tmp_path, method):
    def fail(*_):
        raise OSError("the disk failed")

    spool = io.FileIO(tmp_path / "spool", "w+")
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: spool)
    with pytest.raises(StoreFailed, match=r"disk failed.*TMPDIR"), buffered.open("w+b") as file:
        setattr(spool, method, fail)
        with suppress(StoreFailed):
            resize(file)
        delattr(spool, method)
    assert buffered.read() == b"old"


@pytest.mark.parametrize("grow", [lambda file: file.truncate(2**31), lambda file: file.write(bytes(2**20))])
def test_size_limit_is_enforced_while_writing(buffered, grow):
    with pytest.raises(StoreFailed, match="limit"), buffered.open("w+b") as file:
        file.seek(2**31)
        grow(file)
        pytest.fail("the stream grew beyond the limit")


def test_stale_seekable_stream_changes_nothing(backend, store):
    with pytest.raises(StaleToken), store.claim("r", Grant(5)).open("w+b") as file:
        record(file)
        store.claim("r", Grant(6)).write(b"new")
    assert (store.claim("r", Grant(7)).read(), backend.versions()) == (b"new", 1)


@pytest.mark.parametrize("backend", ["sidecar"], indirect=True)
def test_seekable_stream_is_not_buffered_in_memory(store):
    tracemalloc.start()
    try:
        with store.claim("r", Grant(5)).open("w+b") as file:
            for _ in range(16):
                file.write(bytes(2**20))
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()


def test_reader_has_no_name_attribute(tmp_path):
    """Libraries such as tifffile treat ``name`` as a path, so it must not be a file descriptor."""
    with FileReceiver(tmp_path) as store:
        handle = store.claim("image", Grant(5))
        handle.write(b"pixels")
        for source in (handle, store.snapshot("image")):
            with source.open("rb") as file:
                assert not hasattr(file, "name")
                assert file.read() == b"pixels"
