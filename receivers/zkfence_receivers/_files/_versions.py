"""A resource's directory of versions, ``.zkfence/NAME.versions``.

=========================  =========================================================================
``VERSION.stage``          a stream or a dataset that is being written
``VERSION.sealed``         a dataset that is ready for its commit
``VERSION``                a committed dataset: ``data/`` and ``manifest.json``
``snapshot-…``             a hard link that retains one version of a single file
=========================  =========================================================================

The last two appear only under the resource's lock. Their ctime is the time of their replacement.

A dataset whose name is encoded, or which keeps its path, is staged in ``.zkfence/NAME.plain`` instead. Readers get the
path ``VERSION`` in there, a tree of hard links to the version's files. A symbolic link would not do in either
direction: delta-rs resolves it, and 0.2.0 would remove it before the version's retention ends.
"""

from __future__ import annotations

import io
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from .._snapshot import Snapshot
from .._sweep import Versions, version_removed
from ..words import Mark, StoreFailed, Token
from ._directory import directory_mode
from ._errors import translated
from ._names import Names
from ._root import Root

STAGE: Final = ".stage"
SEALED: Final = ".sealed"
DATA: Final = "data"
MANIFEST: Final = "manifest.json"
_PIN: Final = "snapshot-"


def versions_path(root: Root, resource: str) -> Path:
    return Path(root.ours.path, Names.of(resource).versions)


def plain_path(root: Root, resource: str) -> Path:
    return Path(root.ours.path, Names.of(resource).plain)


def make_versions(root: Root, resource: str, *, plain: bool = False) -> Path:
    """Create the directory, and let everyone who may read data files traverse it."""
    root.locks.check_open(resource)
    root.check_place(resource)
    path = (plain_path if plain else versions_path)(root, resource)
    root.ours.subfolder(path.name).close()
    traverse = directory_mode(root.file_mode) & 0o111
    for directory in (path.parent, path):
        mode = directory.stat().st_mode
        if traverse & ~mode:
            directory.chmod(mode | traverse)
    return path


def pin_name(resource: str, status: os.stat_result) -> str:
    """Ends like the data file, because tools infer format and compression from the extension."""
    return f"{_PIN}{status.st_ino}-{status.st_mtime_ns}-{Names.of(resource).data[-100:]}"


def pin(root: Root, resource: str, token: Token | None) -> Snapshot:
    """Retain the current version of a single file. Requires the resource's lock."""
    path = Path(root.data.path, Names.of(resource).data)
    status = path.stat()
    name = pin_name(resource, status)
    with suppress(OSError):  # a full disk must not stop readers: they get the data file's own path
        link = make_versions(root, resource) / name
        with suppress(FileExistsError):
            link.hardlink_to(path)
        path = link

    def read(_: str) -> IO[bytes]:
        return open_version(resource, path, lambda found: pin_name(resource, found) == name)

    return Snapshot(str(path), [str(path)], token, status.st_size, read)


def open_version(resource: str, path: Path, is_intact: Callable[[os.stat_result], bool] = lambda _: True) -> IO[bytes]:
    with translated(resource), suppress(FileNotFoundError):
        raw = io.FileIO(path)
        del raw.name  # libraries would open a path again, and some fail on a descriptor's number
        file = io.BufferedReader(raw)
        if is_intact(os.fstat(file.fileno())):
            return file
        file.close()
    raise version_removed(resource, str(path))


def remove_all(resource: str, paths: list[Path]) -> None:
    failures = []
    for path in paths:
        try:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        except FileNotFoundError:  # another process is removing it too
            pass
        except OSError as error:
            failures.append(f"{path} ({error})")
    if failures:
        raise StoreFailed(resource, f"{resource!r}: could not delete {', '.join(failures[:3])}")


class FileVersions(Versions):
    def __init__(self, root: Root, resource: str, current: Callable[[], tuple[Mark | None, str]]) -> None:
        self._path = versions_path(root, resource)
        self._directories = plain_path(root, resource), self._path  # in the order of removal
        self._resource = resource
        self._current = current

    def names(self) -> list[str]:
        with translated(self._resource):
            return list({path.name for directory in self._existing() for path in directory.iterdir()})

    def _existing(self) -> list[Path]:
        with translated(self._resource):
            return [path for path in self._directories if path.is_dir() and not path.is_symlink()]

    def published(self) -> dict[str, float]:
        times = {}
        for name in self.names():
            if name.startswith(_PIN) or not name.endswith((STAGE, SEALED)):
                with translated(self._resource), suppress(FileNotFoundError):
                    times[name] = (self._path / name).lstat().st_ctime
        return times

    def current(self) -> tuple[Mark | None, str]:
        return self._current()

    def remove(self, names: list[str]) -> int:
        remove_all(self._resource, [directory / name for directory in self._existing() for name in names])
        return len(names)
