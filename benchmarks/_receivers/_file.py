"""Benchmark of `FileReceiver` against a plain atomic write with fsync."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

from zkfence_receivers import FileReceiver

from ._pair import FOLDER, Location, Pair, Write, claimed_write


class FilePair(Pair):
    name = "file"
    title = "files, extended attributes"
    baseline = "a file beside it, fsync, rename, fsync of the folder"
    xattrs: ClassVar[bool] = True

    def missing(self) -> str:
        return ""

    @contextmanager
    def serve(self) -> Iterator[Location]:
        with tempfile.TemporaryDirectory(dir=FOLDER.absolute()) as folder:
            yield {"folder": folder}

    @contextmanager
    def fenced(self, location: Location, resource: str, *, shared: bool) -> Iterator[Write]:
        with FileReceiver(Path(location["folder"], "fenced"), _xattrs=self.xattrs) as store:
            yield claimed_write(store, resource, shared=shared)

    @contextmanager
    def unfenced(self, location: Location, resource: str) -> Iterator[Write]:
        root = Path(location["folder"], "unfenced")
        root.mkdir(exist_ok=True)
        folder = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
        temp = f"{resource}.{os.getpid()}"  # concurrent writers of one file need separate temporary files

        def write(payload: bytes) -> None:
            fd = os.open(temp, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600, dir_fd=folder)
            try:
                written = os.write(fd, payload)
                # os.write() may write only part of the data, for example on a nearly full disk
                while written < len(payload):
                    written += os.write(fd, payload[written:])
                os.fsync(fd)
            finally:
                os.close(fd)
            os.rename(temp, resource, src_dir_fd=folder, dst_dir_fd=folder)
            os.fsync(folder)

        try:
            yield write
        finally:
            os.close(folder)


class SidecarPair(FilePair):
    name = "file-sidecar"
    title = "files, sidecars"
    xattrs = False
