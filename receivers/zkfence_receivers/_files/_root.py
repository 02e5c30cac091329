"""Root: a file store's two folders, and whether the file system can keep the promise."""

from __future__ import annotations

import errno
import fcntl
import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, Self

from ..words import StoreBusy, StoreFailed, UnsafeStore
from ._directory import ATTRIBUTE, PRIVATE_FOLDER, Descriptor, Directory, directory_mode, sync_file, write_all
from ._errors import ONE_USER
from ._lock import Locks
from ._names import MAX_COMPONENT, Names

FORMAT: Final = 2
OURS: Final = ".zkfence"
_STORE: Final = Names.with_stem("+store")  # no resource has such a name
_LARGE_TAG: Final = b"x" * 3072
_OTHERS_WRITE: Final = 0o022
_NO_ATTRIBUTES: Final = frozenset({errno.ENOTSUP, errno.E2BIG, errno.ERANGE})


class Keeping(StrEnum):
    """Where the records of writes are kept, for the whole life of a store."""

    XATTR = "xattr"  # with the data, as an extended attribute
    SIDECAR = "sidecar"  # beside it, where the file system has no such attributes


@dataclass(frozen=True, slots=True)
class Root:
    """``data`` holds the users' bytes and nothing else, ``ours`` everything else."""

    data: Directory
    ours: Directory
    locks: Locks[Any]
    resets: Resets
    keeping: Keeping
    file_mode: int

    @classmethod
    def open(cls, path: Path, *, file_mode: int, locks: Callable[[Directory], Locks[Any]], xattrs: bool) -> Self:
        """Open a store, or make a new one; raises `UnsafeStore`, and `StoreBusy` where others keep it locked."""
        opened: list[Directory] = []
        if path.resolve().name == OURS:
            raise _unsafe(path, "it holds the marks of another store; use its parent directory")
        try:
            data = _open_data(path, directory_mode(file_mode))
            opened.append(data)
            ours = data.subfolder(OURS)
            opened.append(ours)
            _check_folders(data, ours)
            its_locks = locks(ours)
            with its_locks.hold(_STORE.lock, str(path)):
                _check_locks(ours)
                for directory, name in ((data, OURS), (ours, _STORE.lock)):
                    _check_case(directory, name)
                keeping = _keeping_of(ours, xattrs) or _choose_keeping(ours, xattrs)
            return cls(data, ours, its_locks, Resets(ours, its_locks), keeping, file_mode)
        except BaseException as error:
            for directory in opened:
                directory.close()
            if isinstance(error, PermissionError):
                raise _unsafe(path, f"{error}. {ONE_USER}") from error
            if isinstance(error, OSError):
                raise _unsafe(path, f"{error}") from error
            raise

    def check_place(self, resource: str) -> None:
        """Raises `StoreFailed` where other folders lie in the place of those that are open: whoever opens the store
        now locks other files and reads other marks, so nothing that is done here would be fenced."""
        if not (self.ours.lies_at(OURS, self.data) and self.data.lies_at(self.data.path)):
            raise StoreFailed(
                resource,
                f"{resource!r}: the store's directory {self.data.path} or its {OURS} subdirectory was moved, removed "
                "or replaced while in use. Nothing was changed. Stop all processes that use a store before you move "
                "or replace it, and restart them afterwards",
            )

    def check_unencoded(self, resource: str) -> None:
        """Raises `StoreFailed` where data from before zkfence lies under the name as it is, which nobody would see."""
        encoded, parts = Names.of(resource).data, resource.split("/")
        if encoded == resource or parts[0] == OURS or not {"", ".", ".."}.isdisjoint(parts):
            return
        if not _is_there(self.data, resource) or _is_there(self.ours, Names.with_stem(parts[0]).mark):
            return  # nothing, or the data of another resource: of one whose encoded name this is, or a folder's file
        raise StoreFailed(
            resource,
            f"{resource!r}: {self.data.path} contains a file with this name, but the receiver expects the encoded "
            f"name {encoded!r}. Rename the file and adopt() it, or move it out of the store. Nothing was changed",
        )

    def close(self) -> None:
        self.locks.close()
        self.data.close()
        self.ours.close()


def _keeping_of(ours: Directory, xattrs: bool) -> Keeping | None:
    """What a store was made with, ``None`` for a new one. Writes nothing: a full store can still be opened."""
    raw = ours.read(_STORE.mark)
    if raw is None:
        return None
    try:
        values = json.loads(raw)
        version, keeping = values["v"], Keeping(values["keeping"])
    except (ValueError, TypeError, KeyError) as error:
        raise _unsafe(ours.path, f"{_STORE.mark} cannot be read ({error}); restore it from a backup") from error
    if type(version) is not int or version != FORMAT:
        raise _unsafe(ours.path, f"it has format {version!r}, but this version reads format {FORMAT}; upgrade zkfence")
    if keeping is Keeping.XATTR and not (xattrs and _has_attribute(ours, _STORE.mark)):
        raise _unsafe(
            ours.path,
            f"it stores marks in the extended attribute {ATTRIBUTE}, which is missing from its metadata file. Use a "
            "file system with extended attributes, and preserve them when copying the store (cp -a, rsync -aX)",
        )
    return keeping


def _choose_keeping(ours: Directory, xattrs: bool) -> Keeping:
    """Make a new store with what its file system has."""
    keeping = Keeping.XATTR if xattrs and _can_have_attributes(ours) else Keeping.SIDECAR
    _write_store(ours, keeping)
    return keeping


def _write_store(ours: Directory, keeping: Keeping) -> None:
    content = json.dumps({"v": FORMAT, "keeping": keeping}).encode()
    ours.replace(
        ours,
        _STORE.mark,
        content,
        temp=_STORE.temp,
        attribute=content if keeping is Keeping.XATTR else None,  # goes missing where those of the data go missing
    )


def _open_data(path: Path, mode: int) -> Directory:
    real = path.resolve()
    made = True
    try:
        real.mkdir(mode)
        if mode != PRIVATE_FOLDER:
            real.chmod(mode | real.stat().st_mode)  # not left to the umask; keeps an inherited setgid bit
    except FileExistsError:
        made = False
    except FileNotFoundError:
        raise _unsafe(path, f"the directory {real.parent} does not exist; create it first") from None
    try:
        parent = Directory.open(str(real.parent))
    except PermissionError:
        if made:
            raise
    else:
        # Even if it was there already: perhaps another process made it a moment ago and has not come this far.
        try:
            _sync(parent)
        finally:
            parent.close()
    return Directory.open(str(real))


def _check_folders(data: Directory, ours: Directory) -> None:
    status = os.fstat(ours.fd)
    if status.st_dev != os.fstat(data.fd).st_dev:
        raise _unsafe(data.path, f"{OURS} is on another file system, so files cannot be renamed into place")
    if status.st_uid != os.geteuid():
        raise _unsafe(
            data.path, f"{OURS} belongs to user {status.st_uid}, but this process runs as {os.geteuid()}. {ONE_USER}"
        )
    if status.st_mode & _OTHERS_WRITE:
        raise _unsafe(data.path, f"{OURS} is writable by other users; remove their write permission")
    if os.fpathconf(data.fd, "PC_NAME_MAX") < MAX_COMPONENT:
        raise _unsafe(data.path, f"its file system does not support file names of {MAX_COMPONENT} bytes")
    if not os.access(".", os.W_OK | os.X_OK, dir_fd=data.fd):
        raise _unsafe(data.path, "it is not writable by this process")
    for directory in (data, ours):
        _sync(directory)


def _check_case(directory: Directory, name: str) -> None:
    exact = os.stat(name, dir_fd=directory.fd, follow_symlinks=False)
    with suppress(FileNotFoundError):
        other = os.stat(name.upper(), dir_fd=directory.fd, follow_symlinks=False)
        if (exact.st_dev, exact.st_ino) == (other.st_dev, other.st_ino):
            raise _unsafe(directory.path, "its file system is case-insensitive, so two resources could share a file")


def _check_locks(ours: Directory) -> None:
    file = Descriptor()
    try:
        ours.open_into(file, _STORE.lock, os.O_RDWR)
        fcntl.flock(file.fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return
    finally:
        file.close()
    raise _unsafe(ours.path, "flock has no effect on its file system")


def _sync(directory: Directory) -> None:
    try:
        directory.sync()
    except OSError as error:
        raise _unsafe(directory.path, f"its file system cannot fsync a directory ({error})") from error


def _can_have_attributes(ours: Directory) -> bool:
    if not hasattr(os, "setxattr"):
        return False
    try:
        ours.create(_STORE.temp, b"", attribute=_LARGE_TAG)
    except OSError as error:
        # ENOSPC: also from a file system that has attributes, but only small ones.
        if error.errno in _NO_ATTRIBUTES or (error.errno == errno.ENOSPC and os.fstatvfs(ours.fd).f_bavail > 0):
            return False
        raise
    ours.discard(_STORE.temp)
    return True


def _has_attribute(ours: Directory, name: str) -> bool:
    try:
        found = ours.find_attribute(name) if hasattr(os, "getxattr") else None
    except OSError as error:
        if error.errno == errno.ENOTSUP:
            return False
        raise
    return found is not None and found.content is not None


def _is_there(directory: Directory, path: str) -> bool:
    try:
        os.stat(path, dir_fd=directory.fd, follow_symlinks=False)
    except (OSError, ValueError):  # a name that no file can have, too
        return False
    return True


def _unsafe(path: Path | str, reason: str) -> UnsafeStore:
    return UnsafeStore("", f"{path} cannot be used as a file store: {reason}")


_RESETS: Final = "+resets"  # no resource has a file with such a name
_RESETS_LOCK: Final = "+resets.lock"


class Resets:
    """One line of JSON for each reset, for ever: only ever added to.

    A mark is lowered by a sidecar that has the record with it; so the two are one step. Then the record comes here,
    and out of the sidecar: by the same request, or by whoever comes next.
    """

    def __init__(self, ours: Directory, locks: Locks[object]) -> None:
        self._ours = ours
        self._locks = locks

    def add(self, record: str) -> None:
        """Have the record in the list, once, durably. Raises OSError."""
        try:
            with self._locks.hold(_RESETS_LOCK, _RESETS):
                self._add(record.encode())
        except StoreBusy as busy:
            raise OSError(str(busy)) from busy

    def _add(self, line: bytes) -> None:
        content = self._ours.read(_RESETS) or b""
        file = Descriptor()
        try:
            self._ours.open_into(file, _RESETS, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            if line not in content.splitlines():
                cut_off = content and not content.endswith(b"\n")
                write_all(file.fd, b"%b%b\n" % (b"\n" if cut_off else b"", line))
            sync_file(file.fd)
        finally:
            file.close()
        self._ours.sync()
