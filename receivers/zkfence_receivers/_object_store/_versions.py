"""The versions of a resource in a bucket: bodies, dataset directories, multipart uploads and retention markers."""

from __future__ import annotations

import logging
from collections import defaultdict
from itertools import islice
from typing import Final

from .._sweep import VERSION, Versions
from ..words import Mark, StoreFailed
from ._errors import Failed, Kind, translated
from ._objects import Objects
from ._pointer import Keys, Pointer

_BATCH: Final = 500  # versions that an automatic sweep examines, so that it delays a write by a bounded time
_log: Final = logging.getLogger("zkfence")


class ObjectVersions(Versions):
    def __init__(self, objects: Objects, keys: Keys, resource: str, *, staged: bool, bounded: bool) -> None:
        self._objects = objects
        self._keys = keys
        self._resource = resource
        self._staged = staged
        self._limit = _BATCH if bounded else None
        self._bodies: set[str] = set()
        self._directories: set[str] = set()
        self._uploads: dict[str, list[tuple[str, str]]] = defaultdict(list)
        self._markers: dict[str, set[str]] = defaultdict(set)
        self._last = "~"  # sorts after every version

    def names(self) -> list[str]:
        objects, keys = self._objects, self._keys
        with translated(self._resource):
            listed = islice(objects.entries(keys.bodies), self._limit)
            self._bodies = {key.removeprefix(keys.bodies) for key, _ in listed}
            if len(self._bodies) == self._limit:
                self.is_truncated, self._last = True, max(self._bodies)
            if self._staged:
                self._directories = set(objects.children(keys.datasets))
                self._find_uploads()
                self.published()  # finds markers that an interrupted sweep left behind
        found = self._bodies.union(self._directories, self._uploads, self._markers)
        return [name for name in found if VERSION.fullmatch(name) and name <= self._last]

    def published(self) -> dict[str, float]:
        times: dict[str, float] = {}
        with translated(self._resource):
            for key, _ in self._objects.entries(self._keys.replaced):
                name, _dot, nanoseconds = key.removeprefix(self._keys.replaced).partition(".")
                if name > self._last:
                    break
                if nanoseconds.isdecimal():
                    self._markers[name].add(key)
                    times[name] = max(times.get(name, 0), int(nanoseconds) / 1e9)
        return times

    def current(self) -> tuple[Mark | None, str]:
        with translated(self._resource):
            found = self._objects.get(self._keys.pointer)
        if found is None:
            return None, ""
        pointer = Pointer.from_json(found.data, self._resource)
        return pointer.mark, pointer.body.version if pointer.body else ""

    def remove(self, names: list[str]) -> int:
        objects, keys = self._objects, self._keys
        removed = self._bodies.union(self._uploads).intersection(names)
        try:
            for name in self._directories.intersection(names):
                if files := [key for key, _ in objects.entries(f"{keys.datasets}{name}/")]:
                    removed.add(name)
                objects.delete_all([*reversed(files), keys.datasets + name])  # children before their directories
            objects.delete_all([keys.bodies + name for name in self._bodies.intersection(names)])
            objects.delete_all([key for name in names for key in self._markers[name]])
            for name in names:
                for key, upload in self._uploads[name]:
                    objects.abort_upload(key, upload)
        except Failed as failed:
            message = f"{self._resource!r}: a deletion failed; check the permission to delete objects ({failed})"
            raise StoreFailed(self._resource, message) from failed.error
        return len(removed)

    def _find_uploads(self) -> None:
        try:
            for prefix in (self._keys.bodies, self._keys.datasets):
                for key, upload in self._objects.uploads(prefix):
                    self._uploads[key.removeprefix(prefix).partition("/")[0]].append((key, upload))
        except Failed as failed:
            if failed.kind is not Kind.REJECTED:
                raise
            _log.warning("cannot find abandoned uploads; grant s3:ListBucketMultipartUploads (%s)", failed)
