"""Directory: plain files of one open folder, and how they are replaced durably."""

from __future__ import annotations

import errno
import os
import stat
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Self

from ..words import Action
from ..words._admit import begin_digest
from ._errors import InDoubt, Misplaced

PRIVATE_FILE: Final = 0o600
PRIVATE_FOLDER: Final = 0o700
_CHUNK: Final = 2**20
ATTRIBUTE: Final = "user.zkfence"

# O_NONBLOCK: opening a planted FIFO must not hang.
_SAFE: Final = os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK
_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_NEW: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _SAFE
_NOT_A_FILE: Final = frozenset({errno.ELOOP, errno.ENXIO, errno.EISDIR})
_NOT_A_FOLDER: Final = frozenset({errno.ELOOP, errno.ENOTDIR})


class Directory:
    """An open folder. Every operation is relative to its descriptor and follows no symbolic link.

    An `OSError` from a change means that the change did not happen, `InDoubt` that it may have.
    """

    def __init__(self, file: Descriptor, path: str) -> None:
        self.file = file
        self.fd = file.fd
        self.path = path
        status = os.fstat(self.fd)
        self._identity = status.st_dev, status.st_ino

    @classmethod
    def open(cls, path: str) -> Self:
        file = Descriptor()
        file.open(path, _FOLDER)
        return cls(file, path)

    def subfolder(self, name: str) -> Self:
        """The folder ``name`` inside, made if need be."""
        self.make_subfolder(name)
        file = Descriptor()
        file.open(name, _FOLDER, dir_fd=self.fd)
        return type(self)(file, f"{self.path}/{name}")

    def open_subfolder(self, name: str, file: Descriptor) -> Directory | None:
        """The folder ``name`` inside, ``None`` where there is nothing; raises `Misplaced` for anything else. To close
        ``file`` is the caller's part, also after an error."""
        try:
            file.open(name, _FOLDER, dir_fd=self.fd)
        except FileNotFoundError:
            return None
        except OSError as error:
            if error.errno in _NOT_A_FOLDER:
                raise Misplaced(
                    f"{self.path}/{name} is not a directory; check what created it, then move it out of the store"
                ) from error
            raise
        return Directory(file, f"{self.path}/{name}")

    def lies_at(self, path: str, within: Directory | None = None) -> bool:
        """Whether ``path``, relative to ``within``, still leads here, and not to another folder or to none."""
        try:
            status = os.stat(path, dir_fd=None if within is None else within.fd, follow_symlinks=False)
        except (FileNotFoundError, NotADirectoryError):
            return False
        return (status.st_dev, status.st_ino) == self._identity

    def make_subfolder(self, name: str, mode: int = PRIVATE_FOLDER) -> None:
        """Make the folder ``name`` inside, if there is nothing of that name."""
        with suppress(FileExistsError):
            os.mkdir(name, mode, dir_fd=self.fd)
            if mode != PRIVATE_FOLDER:
                os.chmod(name, mode | os.stat(name, dir_fd=self.fd).st_mode, dir_fd=self.fd)  # not left to the umask

    def names(self) -> list[str]:
        """The plain files inside, in order."""
        with os.scandir(self.fd) as entries:
            return sorted(entry.name for entry in entries if entry.is_file(follow_symlinks=False))

    def close(self) -> None:
        self.fd = -1
        self.file.close()

    def open_into(self, file: Descriptor, name: str, flags: int) -> os.stat_result:
        """Open the plain file ``name``; raises `Misplaced` for anything else that is there. To close it is the
        caller's part, also after an error."""
        try:
            fd = file.open(name, flags | _SAFE, PRIVATE_FILE, dir_fd=self.fd)
        except OSError as error:
            if error.errno in _NOT_A_FILE:
                raise self._misplaced(name) from error
            raise
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            raise self._misplaced(name)
        return status

    def status(self, name: str) -> os.stat_result | None:
        try:
            return os.stat(name, dir_fd=self.fd, follow_symlinks=False)
        except FileNotFoundError:
            return None

    def identity(self, name: str) -> FileIdentity | None:
        """Of whatever is there, so for comparing only; ``None`` where there is nothing."""
        try:
            status = os.stat(name, dir_fd=self.fd, follow_symlinks=False)
        except FileNotFoundError:
            return None
        return status.st_dev, status.st_ino, status.st_ctime_ns, status.st_size

    def plain_identity(self, name: str) -> FileIdentity | None:
        """Of the plain file ``name``, ``None`` where there is none; raises `Misplaced` for anything else."""
        status = self.status(name)
        if status is None:
            return None
        if not stat.S_ISREG(status.st_mode):
            raise self._misplaced(name)
        return identity_of(status)

    def has(self, name: str) -> bool:
        """Whether the plain file ``name`` is there."""
        return self.plain_identity(name) is not None

    def size(self, name: str) -> int | None:
        """How many bytes the plain file ``name`` has, ``None`` where there is none."""
        identity = self.plain_identity(name)
        return None if identity is None else identity[-1]

    def read(self, name: str) -> bytes | None:
        """The file's content, ``None`` where there is no file."""
        found = self.find(name)
        return None if found is None else found.content

    def find(self, name: str) -> Found | None:
        """The file and its content, ``None`` where there is no file."""
        file = Descriptor()
        try:
            status = self.open_into(file, name, os.O_RDONLY)
            parts = []
            while part := os.read(file.fd, max(status.st_size, 4096)):
                parts.append(part)
            return Found(b"".join(parts), identity_of(status))
        except FileNotFoundError:
            return None
        finally:
            file.close()

    def find_attribute(self, name: str) -> Found | None:
        """The file and its `ATTRIBUTE`, ``None`` where there is no file."""
        file = Descriptor()
        try:
            status = self.open_into(file, name, os.O_RDONLY)
            try:
                return Found(os.getxattr(file.fd, ATTRIBUTE), identity_of(status))
            except OSError as error:
                if error.errno == errno.ENODATA:
                    return Found(None, identity_of(status))
                raise
        except FileNotFoundError:
            return None
        finally:
            file.close()

    def create(self, name: str, content: bytes, *, mode: int = PRIVATE_FILE, attribute: bytes | None = None) -> None:
        """Make a new file whose content is on the disk; what an earlier, interrupted attempt left there goes first.

        Only the content is durable; the name is once the folder is.
        """
        new = Descriptor()
        try:
            self._create(new, name, content, mode, attribute)
        finally:
            try:  # noqa: SIM105  # a signal could come before suppress() is there
                new.close()
            except OSError:  # what was written through it is on the disk
                pass

    def replace(
        self,
        to: Directory,
        name: str,
        content: bytes | Source,
        *,
        temp: str,
        mode: int = PRIVATE_FILE,
        attribute: bytes | None = None,
    ) -> FileIdentity:
        """Give the file ``name`` in ``to`` a new content, in one step and durably, by way of our ``temp``.

        Returns its new identity; `NO_FILE` where that cannot be found out.
        """
        new = Descriptor()
        try:
            self._create(new, temp, content, mode, attribute)
            try:
                self.move(temp, to, name)
            except OSError:
                with suppress(OSError):
                    self.discard(temp)  # a large file must not stay behind on a full disk
                raise
            try:
                return identity_of(os.fstat(new.fd))  # after the rename, which is a change too
            except OSError:
                return NO_FILE
        finally:
            try:  # noqa: SIM105  # a signal could come before suppress() is there
                new.close()
            except OSError:  # what was written through it is on the disk
                pass

    def _create(self, new: Descriptor, name: str, content: bytes | Source, mode: int, attribute: bytes | None) -> None:
        """Leaves the file open in ``new``, which is the caller's to close, also after an error."""
        is_ours = False
        try:
            if isinstance(content, Source) and content.staged_digest:
                os.rename(content.name, name, src_dir_fd=content.directory.fd, dst_dir_fd=self.fd)
                is_ours = True
                fd = new.open(name, os.O_WRONLY | _SAFE, dir_fd=self.fd)
            else:
                try:
                    fd = new.open(name, _NEW, PRIVATE_FILE, dir_fd=self.fd)
                except FileExistsError:
                    self.discard(name)
                    fd = new.open(name, _NEW, PRIVATE_FILE, dir_fd=self.fd)
                is_ours = True
                if isinstance(content, Source):
                    content.feed(partial(write_all, fd))
                else:
                    write_all(fd, content)
            if attribute is not None:
                os.setxattr(fd, ATTRIBUTE, attribute)
            os.fchmod(fd, mode)  # not left to the umask
            sync_file(fd)
        except BaseException:
            if is_ours:
                with suppress(OSError):
                    os.unlink(name, dir_fd=self.fd)
            raise

    def move(self, name: str, to: Directory, new_name: str) -> None:
        """Put ``name`` in ``new_name``'s place, durably."""
        try:
            os.rename(name, new_name, src_dir_fd=self.fd, dst_dir_fd=to.fd)
        except OSError as error:
            if self._is_certainly_there(name):
                raise
            raise InDoubt(f"rename: {error}") from error
        try:
            sync_file(to.fd)
        except OSError as error:
            # The next fsync may well succeed although this change is lost: nobody may take that for a confirmation.
            raise InDoubt(f"fsync of {to.path}: {error}") from error

    def remove(self, name: str) -> None:
        """Remove a file, durably."""
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self.fd)
        self.sync()

    def discard(self, name: str) -> None:
        """Remove what an interrupted attempt may have left; it may come back in a power loss, and does no harm."""
        if self.has(name):
            os.unlink(name, dir_fd=self.fd)

    def sync(self) -> None:
        """Make the folder's names durable."""
        sync_file(self.fd)

    def _is_certainly_there(self, name: str) -> bool:
        try:
            return self.status(name) is not None
        except OSError:
            return False

    def _misplaced(self, name: str) -> Misplaced:
        status = self.status(name)
        folder = status is not None and stat.S_ISDIR(status.st_mode)
        hint = " (to adopt a directory, use adopt_folder())" if folder else ""
        return Misplaced(
            f"{self.path}/{name} is not a regular file; check what created it, then move it out of the store{hint}"
        )


@dataclass(frozen=True, slots=True)
class Source:
    """Content that may not fit in memory. A staged file, which has a `Staged.digest`, is moved; any other is copied."""

    directory: Directory
    name: str
    staged_digest: str = ""

    def feed(self, consume: Callable[[bytes], None]) -> None:
        file = Descriptor()
        try:
            self.directory.open_into(file, self.name, os.O_RDONLY)
            while chunk := os.read(file.fd, _CHUNK):
                consume(chunk)
        finally:
            file.close()

    def digest(self) -> str:
        """The digest of a write of this content."""
        digest = begin_digest(Action.WRITE)
        self.feed(digest.update)
        return digest.hexdigest()


@dataclass(frozen=True, slots=True)
class Found:
    """What was read of a file, and which file it was."""

    content: bytes | None
    identity: FileIdentity


FileIdentity = tuple[int, int, int, int]
"""Device, inode, time of the last change of any kind, size. It differs for another file, and for the same file after a
change that did not come through us (but for one in the same tick of the clock)."""
NO_FILE: Final[FileIdentity] = (0, 0, 0, 0)  # of no file


def identity_of(status: os.stat_result) -> FileIdentity:
    return status.st_dev, status.st_ino, status.st_ctime_ns, status.st_size


_END: Final = None  # what lies below the descriptor, so that popping ends


class Descriptor:
    """One file descriptor, or none yet: ``try: file.open(…) … finally: file.close()``.

    A signal handler that raises (Ctrl-C) runs between any two steps of Python code, so ``fd = os.open(…)`` can open a
    file and never get its number, and a function that closes can be left before its first line. Here a file is opened
    and noted in one step of the interpreter, and crossed out and closed in one: no signal comes between.
    """

    __slots__ = ("_fds", "close")

    def __init__(self) -> None:
        self._fds: list[int | None] = [_END]
        self.close: Callable[[], object] = partial(deque, map(os.close, iter(self._fds.pop, _END)), 0)
        """Close the file if it is open. Raises OSError; it is closed all the same. Then the object is used up."""

    def open(self, name: str, flags: int, mode: int = 0o600, *, dir_fd: int | None = None) -> int:
        self._fds.extend(map(partial(os.open, name, flags, dir_fd=dir_fd), (mode,)))
        return self.fd

    @property
    def fd(self) -> int:
        fd = self._fds[-1] if self._fds else None
        return -1 if fd is None else fd


def write_all(fd: int, content: bytes | memoryview) -> None:
    """Write all of it; a system call may write less."""
    written = os.write(fd, content)
    while written < len(content):
        written += os.write(fd, memoryview(content)[written:])


def directory_mode(file_mode: int) -> int:
    """Let everyone who may read the files list and enter their directory, but never write to it."""
    readers = file_mode & 0o044
    return PRIVATE_FOLDER | readers | readers >> 2


def sync_path(path: os.PathLike[str]) -> None:
    file = Descriptor()
    try:
        sync_file(file.open(os.fspath(path), os.O_RDONLY | _SAFE))
    finally:
        file.close()


def sync_file(fd: int) -> None:
    """Put a file, or the names in a folder, on the disk."""
    if sys.platform == "darwin":
        import fcntl

        fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # fsync leaves the data in the drive's cache there
    else:
        os.fsync(fd)
