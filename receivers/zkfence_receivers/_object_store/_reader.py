"""A seekable file over one immutable object, read with range requests."""

from __future__ import annotations

import errno
import io
from collections.abc import Callable
from typing import IO, Any, Final

from .._versions._sweep import version_removed
from ._errors import translated
from ._objects import Objects

# Read-ahead doubles during sequential reads, so a Parquet footer is cheap to read and a full scan needs few requests.
_MIN_WINDOW: Final = 2**18
_MAX_WINDOW: Final = 2**24


def open_object(connect: Callable[[], Objects], resource: str, key: str, size: int) -> IO[bytes]:
    return io.BufferedReader(_RangeReader(connect, resource, key, size))


class _RangeReader(io.RawIOBase):
    mode = "rb"

    def __init__(self, connect: Callable[[], Objects], resource: str, key: str, size: int) -> None:
        self._connect = connect
        self._resource = resource
        self._key = key
        self._size = size
        self._etag = ""
        self._position = self._start = 0
        self._window = memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        position = offset + (0, self._position, self._size)[whence]
        if position < 0:
            raise OSError(errno.EINVAL, "cannot seek before the start of the file")
        self._position = position
        return position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        if not 0 <= self._position - self._start < len(self._window):
            ahead = 2 * len(self._window) if self._position == self._start + len(self._window) else 0
            self._fetch(min(max(ahead, len(buffer), _MIN_WINDOW), _MAX_WINDOW, self._size - self._position))
        data = self._window[self._position - self._start :][: len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch(self, length: int) -> None:
        objects = self._connect()
        with translated(self._resource):
            found = objects.get(self._key, range(self._position, self._position + length))
        if found is None or (len(found.data), found.size) != (length, self._size) or self._etag not in ("", found.etag):
            raise version_removed(self._resource, objects.url(self._key))
        self._start, self._window, self._etag = self._position, memoryview(found.data), found.etag
