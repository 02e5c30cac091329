"""``Handle.open()`` with third-party libraries, and stream failure modes."""

# ruff: noqa: PT012  # the exception is raised when the block exits

import gc
import gzip
import io
import os
import pickle
import shutil
import tracemalloc
import zipfile
from contextlib import closing, suppress
from dataclasses import replace

import pytest

from tests.tools.tiers import slow
from zkfence_receivers import (
    FileReceiver,
    HttpReceiver,
    MemoryReceiver,
    Mode,
    OutcomeUnknown,
    ReadOnlyStamp,
    StaleToken,
    StoreFailed,
    gateway,
)
from zkfence_receivers.conformance import Grant

from ...compat.tools.wire import serving
from ..s3.tools.wire import Wire, error_response

LARGE = os.urandom(2**20 + 1) * 17  # Large enough for two upload parts.
ROWS = {"day": [1, 2], "item": ["tea", "café"]}
on_s3 = pytest.mark.parametrize("backend", slow("s3"), indirect=True)


@pytest.fixture
def handle(store):
    handle = store.claim("r", Grant(5))
    handle.write(b"old")
    return handle


@pytest.mark.slow
def test_data_frames_round_trip(handle):
    import pandas as pd
    import polars as pl
    import pyarrow as pa
    import pyarrow.parquet as pq

    for mode, frame, write, read in [
        ("b", pd.DataFrame(ROWS), pd.DataFrame.to_parquet, pd.read_parquet),
        ("b", pd.DataFrame(ROWS), lambda frame, file: frame.to_csv(file, index=False), pd.read_csv),
        ("", pd.DataFrame(ROWS), lambda frame, file: frame.to_csv(file, index=False), pd.read_csv),
        ("b", pa.table(ROWS), pq.write_table, pq.read_table),
        ("b", pl.DataFrame(ROWS), pl.DataFrame.write_parquet, pl.read_parquet),
        ("b", pl.DataFrame(ROWS), pl.DataFrame.write_csv, pl.read_csv),
    ]:
        with handle.open(f"w{mode}") as file:
            write(frame, file)
        with handle.open(f"r{mode}") as file:
            assert read(file).equals(frame)


def test_gzip_pickle_and_zipfile_round_trip(handle):
    with handle.open("wb") as file, gzip.open(file, "wb") as zipped:
        pickle.dump(ROWS, zipped)
    with handle.open("rb") as file, gzip.open(file) as zipped:
        assert pickle.load(zipped) == ROWS
    with handle.open("wb") as file:
        pickle.dump([ROWS, LARGE[:300_000]], file, protocol=5)
    with handle.open("rb") as file:
        assert pickle.load(file) == [ROWS, LARGE[:300_000]]
    with handle.open("wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("a", "text")
    with handle.open("rb") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("a") == b"text"


@pytest.mark.parametrize("size", [0, 16 * 2**20, len(LARGE)])
def test_any_size_round_trips(handle, size):
    with handle.open("wb") as file:
        shutil.copyfileobj(io.BytesIO(LARGE[:size]), file)
    with handle.open("rb") as file:
        assert file.seek(0, os.SEEK_END) == size
        file.seek(size // 2)
        assert file.read(9) == LARGE[:size][size // 2 :][:9]
        file.seek(0)
        shutil.copyfileobj(file, copy := io.BytesIO())
    assert {copy.getvalue(), handle.read()} == {LARGE[:size]}


@pytest.mark.parametrize("backend", ["xattr"], indirect=True)
@pytest.mark.parametrize("encoding", ["UTF16", "utf-32", "utf-16-be", "utf-8-sig"])
def test_text_stream_writes_byte_order_mark_of_encoding(handle, encoding):
    with handle.open("w", encoding=encoding) as file:
        file.write("café")
    assert handle.read() == "café".encode(encoding)


def test_closing_text_wrapper_does_not_commit_or_abort_stream(backend, handle):
    with suppress(KeyboardInterrupt), handle.open("wb") as file, io.TextIOWrapper(file) as text:
        file.write(LARGE)
        raise KeyboardInterrupt
    assert (handle.read(), backend.versions()) == (b"old", 1)
    with handle.open("wb") as file, io.TextIOWrapper(file) as text:
        text.write("new")
    assert handle.read() == b"new"


def test_write_outside_with_block_raises(backend, handle):
    for misuse in (lambda file: file.write(b"x"), io.TextIOWrapper, lambda file: pickle.dump(1, file)):
        with pytest.raises(ValueError, match=r"with handle\.open"):
            misuse(handle.open("wb"))
    dropped = handle.open("wb")
    dropped.__enter__().write(b"x")
    del dropped
    gc.collect()
    assert (handle.read(), backend.versions()) == (b"old", 1)


def test_invalid_arguments_and_grants_fail_before_writing(store, handle):
    for mode, options in [("a", {}), ("r+", {}), ("wb", {"encoding": "utf-8"}), ("w", {"encoding": "?"})]:
        with pytest.raises((ValueError, LookupError)):
            handle.open(mode, **options)
    with pytest.raises(FileNotFoundError):
        store.claim("missing", Grant(5)).open()
    for writer, error in (store.claim("r", Grant(6, mode=Mode.READ)), ReadOnlyStamp), (handle, StaleToken):
        with pytest.raises(error), writer.open("wb"):
            pytest.fail("the block ran")


def test_stream_swept_by_successor_raises_stale_token(backend, store, handle):
    with pytest.raises(StaleToken), handle.open("wb") as file:
        file.write(LARGE)
        assert backend.open(retention=0).sweep("r") == 0
        store.claim("r", Grant(6))
        store.sweep("r")
    assert (handle.read(), backend.versions()) == (b"old", 1)


def test_oversized_write_prevents_commit_even_if_error_is_suppressed():
    with (
        serving(gateway(MemoryReceiver(), key="k" * 32, max_bytes=2**20)) as url,
        HttpReceiver(url, key="k" * 32) as store,
    ):
        handle = store.claim("r", Grant(5))
        with pytest.raises(StoreFailed), handle.open("wb") as file:
            file.write(b"header")
            with pytest.raises(StoreFailed):
                file.write(LARGE)
        assert handle.read() is None


@on_s3
def test_failed_part_upload_preserves_old_version(backend, handle):
    full = [lambda _: error_response(507, "InsufficientStorage")] * 20
    with closing(Wire(backend.client)) as wire, wire.intercept("UploadPart", "/body/", *full):  # noqa: SIM117
        with pytest.raises(StoreFailed), handle.open("wb") as file:
            file.write(LARGE)
    assert (handle.read(), backend.versions()) == (b"old", 1)


@pytest.mark.parametrize("interrupted", [False, True])
def test_data_is_kept_if_commit_outcome_is_unknown(store, handle, monkeypatch, interrupted):
    def lose_response(request, perform=store.perform):
        perform(request)
        raise KeyboardInterrupt if interrupted else OutcomeUnknown("r", request.stamp, "no response")

    with pytest.raises((OutcomeUnknown, KeyboardInterrupt)), handle.open("wb") as file:
        file.write(b"new")
        monkeypatch.setattr(store, "perform", lose_response)
    monkeypatch.undo()
    assert handle.read() == b"new"


@pytest.mark.parametrize("backend", ["xattr", "sidecar"], indirect=True)
def test_adoption_and_recovery_do_not_load_file_into_memory(backend, store):
    (backend.root / "r").write_bytes(LARGE)
    tracemalloc.start()
    try:
        store.adopt("r", Grant(5))
        (backend.root / ".zkfence" / "r.lock").write_bytes(b"")  # Simulate a power failure.
        handle = backend.open().claim("r", Grant(6))
        assert tracemalloc.get_traced_memory()[1] < len(LARGE) / 2
    finally:
        tracemalloc.stop()
    assert handle.read() == LARGE


def test_subclass_payload_transform_applies_to_streams(tmp_path):
    class UppercaseReceiver(FileReceiver):
        def perform(self, request):
            return super().perform(replace(request, payload=request.payload.upper()))

    with UppercaseReceiver(tmp_path).claim("r", Grant(5)).open("w") as file:
        file.write("quiet")
    assert (tmp_path / "r").read_text() == "QUIET"


@pytest.mark.parametrize("backend", ["obstore", *slow("s3")], indirect=True)
@pytest.mark.parametrize("size", [3, 2**20])
def test_object_that_was_changed_from_outside_cannot_be_read_to_its_end(backend, store, handle, size):
    with handle.open("wb") as file:
        file.write(LARGE[:size])
    with handle.open("rb") as file:
        file.seek(-2, os.SEEK_END)
        assert (file.read(), file.seek(0), file.read()) == (LARGE[size - 2 : size], 0, LARGE[:size])
    backend.put(store.snapshot("r").path, bytes(size))
    for source in (handle, store.snapshot("r")):
        with source.open("rb") as file, pytest.raises(StoreFailed, match="bypassed"):
            shutil.copyfileobj(file, io.BytesIO())
