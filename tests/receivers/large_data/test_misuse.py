"""A wrapper that is left open, or a handle that is used as a file, never replaces a value with a part of one."""

# ruff: noqa: SIM115  # the exception is raised when the block exits, because a wrapper is left open

import bz2
import csv
import functools
import gc
import gzip
import io
import lzma
import pickle
import shutil
import sys
import tarfile
import zipfile
from compression import zstd
from contextlib import ExitStack, suppress
from types import SimpleNamespace
from unittest import mock

import pytest

from zkfence_receivers import MemoryReceiver
from zkfence_receivers.conformance import Grant

save_pickle = pickle.dump
ARCHIVES = {
    "gzip": lambda file: gzip.open(file, "wb"),
    "gzip text": lambda file: gzip.open(file, "wt"),
    "zip": lambda file: zipfile.ZipFile(file, "w"),
    "tar": lambda file: tarfile.open(fileobj=file, mode="w"),
    "tar.gz": lambda file: tarfile.open(fileobj=file, mode="w:gz"),
    "tar.zst": lambda file: tarfile.open(fileobj=file, mode="w:zst"),
    "named tar": lambda file: tarfile.open("rows.tar", "w", file),
    "zstd": lambda file: zstd.open(file, "wb"),
    "zstd text": lambda file: zstd.open(file, "wt"),
}
WRITERS = ARCHIVES | {
    "bz2": lambda file: bz2.open(file, "wb"),
    "lzma": lambda file: lzma.open(file, "wb"),
    "tar stream": lambda file: tarfile.open(fileobj=file, mode="w|gz"),
    "plain tar stream": lambda file: tarfile.open(fileobj=file, mode="w|"),
    "buffered lzma": lambda file: lzma.open(io.BufferedWriter(file), "wb"),
}


@pytest.fixture(params=["plain", "traced"])
def handle(request):
    """A tracer, as in coverage tools and debuggers, adds references to local variables."""

    def trace(frame, *_):
        return trace if frame.f_locals is not None else None

    handle = MemoryReceiver().claim("r", Grant(5))
    handle.write(b"old")
    before = sys.gettrace()
    sys.settrace(trace if request.param == "traced" else before)
    yield handle
    sys.settrace(before)


def discard(writer):
    """Let the writer fail on the closed stream now, and not in its finalizer."""
    inner = getattr(writer, "buffer", None) or getattr(writer, "fileobj", None)
    for each in (writer, inner):
        if isinstance(each, gzip.GzipFile):
            each.fileobj = io.BytesIO()  # after a failure, its own buffer would fail again in a finalizer
    with suppress(ValueError):
        writer.close()


def is_refused():
    return pytest.raises(ValueError, match=r"has not finished.*Nothing was changed")


@pytest.mark.parametrize("mode", ["wb", "w+b"])
@pytest.mark.parametrize("kind", WRITERS)
def test_writer_must_be_closed_inside_the_block(handle, kind, mode):
    with is_refused(), handle.open(mode) as file:
        writer = WRITERS[kind](file)
    discard(writer)
    assert handle.read() == b"old"
    with handle.open(mode) as file, WRITERS[kind](file) as writer:
        assert writer
    assert handle.read() != b"old"


@pytest.mark.parametrize("kind", ARCHIVES)
def test_open_archive_is_refused_although_the_file_is_unnamed_or_closed(handle, kind):
    with is_refused(), handle.open("wb") as file:
        file = ARCHIVES[kind](file)
    discard(file)
    with is_refused(), ExitStack() as stack:
        file = ARCHIVES[kind](stack.enter_context(handle.open("wb")))
    discard(file)
    with is_refused(), handle.open("wb") as file, file:
        writer = ARCHIVES[kind](file)
    discard(writer)
    assert handle.read() == b"old"


@pytest.mark.parametrize("mode", ["wb", "w+b"])
@pytest.mark.parametrize("kind", WRITERS)
def test_open_writer_is_refused_although_it_has_replaced_the_variable(handle, kind, mode):
    with is_refused(), handle.open(mode) as file:
        file = WRITERS[kind](file)
    discard(file)
    with is_refused(), ExitStack() as stack:
        parts = [WRITERS[kind](stack.enter_context(handle.open(mode)))]
    discard(*parts)
    assert handle.read() == b"old"
    with handle.open(mode) as file:
        file = WRITERS[kind](file)
        file.close()
    assert handle.read() != b"old"


def test_writer_classes_may_be_replaced(handle, monkeypatch):
    monkeypatch.setattr(zipfile, "ZipFile", mock.MagicMock())
    monkeypatch.setattr(gzip, "GzipFile", functools.partial(original := gzip.GzipFile, mtime=0))
    with handle.open("wb") as file, gzip.open(file, "wb") as writer, zipfile.ZipFile(file, "w"):
        writer.write(b"rows")
    with is_refused(), handle.open("wb") as file:
        writer = gzip.open(file, "wb")
    monkeypatch.setattr(gzip, "GzipFile", original)
    discard(writer)
    assert gzip.decompress(handle.read()) == b"rows"


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_buffered_wrapper_that_has_replaced_the_variable_is_flushed(handle, mode):
    with handle.open(mode) as file:
        file = io.BufferedWriter(file)
        file.write(b"rows")
    assert handle.read() == b"rows"


def test_text_and_buffered_wrappers_are_flushed(handle):
    with handle.open("wb") as file:
        text = io.TextIOWrapper(io.BufferedWriter(file), "utf-8")
        text.write("buffered")
    assert handle.read() == b"buffered"
    with handle.open("wb") as file:
        file = io.TextIOWrapper(file, "utf-8")
        file.write("renamed")
    assert handle.read() == b"renamed"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["avro", "excel", "parquet"])
def test_table_writer_must_finish_inside_the_block(handle, kind):
    import fastavro
    import pandas as pd
    import pyarrow as pa
    import pyarrow.parquet as pq

    frame = pd.DataFrame({"day": [1, 2]})
    table = pa.table(frame)
    start, write, finish, count = {
        "avro": (
            lambda file: fastavro.write.Writer(file, "long"),
            lambda writer: [writer.write(1), writer.write(2)],
            lambda writer: writer.flush(),
            lambda file: len(list(fastavro.reader(file))),
        ),
        "excel": (pd.ExcelWriter, frame.to_excel, pd.ExcelWriter.close, lambda file: len(pd.read_excel(file))),
        "parquet": (
            lambda file: pq.ParquetWriter(file, table.schema),
            lambda writer: writer.write(table),
            pq.ParquetWriter.close,
            lambda file: len(pq.read_table(file)),
        ),
    }[kind]
    with is_refused(), handle.open("w+b") as file:
        write(abandoned := start(file))
    assert handle.read() == b"old"
    if kind == "parquet":
        abandoned.is_open = False  # it would otherwise write from its finalizer
    with handle.open("w+b") as file:
        write(writer := start(file))
        finish(writer)
        file.seek(0)
    assert count(io.BytesIO(handle.read())) == 2


def test_objects_that_hold_no_data_may_stay_open(handle):
    class Counting(io.BufferedIOBase):
        def __init__(self, file):
            self.file, self.write = file, file.write

        def writable(self):
            return True

    with handle.open("w+b") as file:
        counting = Counting(file)
        counting.write(gzip.compress(b"rows"))
        file.seek(0)
        reader, unrelated = gzip.open(file), gzip.open(io.BytesIO(), "wb")
        assert reader.read() == b"rows"
    unrelated.close()
    assert gzip.decompress(handle.read()) == b"rows"


def test_ordinary_streams_do_not_scan_the_heap(monkeypatch):
    monkeypatch.setattr(gc, "get_referrers", None)
    handle = MemoryReceiver().claim("r", Grant(5))
    with handle.open("wb") as file, gzip.open(file, "wt") as text:
        text.write("rows")
    with ExitStack() as stack:
        file = stack.enter_context(handle.open("wb"))
        file.write(b"rows")
    with handle.open("w") as file:
        writer = csv.writer(file)
        writer.writerow([1])
    assert handle.read() == b"1\r\n"


@pytest.mark.parametrize(
    "write",
    [
        lambda handle: shutil.copyfileobj(io.BytesIO(bytes(2**20)), handle),
        lambda handle: pickle.dump([bytes(2**20)], handle),
        lambda handle: save_pickle(1, handle),
        lambda handle: pickle.Pickler(handle).dump("small"),
        lambda handle: bz2.open(handle, "wb").close(),
    ],
    ids=["shutil", "pickle", "alias", "Pickler", "bz2"],
)
def test_handle_is_not_a_file(handle, write):
    with pytest.raises(TypeError, match=r"handle\.open\('wb'\)"):
        write(handle)
    assert handle.read() == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["write_csv", "write_parquet", "write_ndjson"])
def test_polars_needs_a_file_instead_of_the_handle(handle, method):
    import polars as pl

    write = getattr(pl.DataFrame({"day": range(300_000)}), method)
    with pytest.raises(TypeError):
        write(handle)
    assert handle.read() == b"old"
    write(whole := io.BytesIO())
    with handle.open("wb") as file:
        write(file)
    assert handle.read() == whole.getvalue()


def test_other_code_may_probe_a_handle_for_flush(handle):
    assert not hasattr(handle, "flush")


def test_whole_pickles_can_be_written(handle):
    buffer, dump = io.BytesIO(), handle.write
    pickle.dump(1, buffer), handle.write(buffer.getvalue())
    dump(pickle.dumps(1))
    dump(SimpleNamespace(dump=pickle.dumps).dump(2))
    assert pickle.loads(handle.read()) == 2
