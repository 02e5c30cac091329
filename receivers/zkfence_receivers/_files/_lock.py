"""Locks: one request at a time per resource, over all threads and processes of a machine."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from resource import RLIM_INFINITY, RLIMIT_NOFILE, getrlimit
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

from ..words import StoreBusy, StoreFailed
from ._directory import Descriptor, Directory
from ._errors import Misplaced

if TYPE_CHECKING:
    from threading import RLock

T = TypeVar("T")

MAX_OPEN: Final = 256  # lock files that a receiver keeps open
_SHARE: Final = 4  # all receivers of a process together keep at most 1/4 of the files open that it may open

_FIRST_DELAY: Final = 0.0005  # seconds between two attempts at a lock of another process: it doubles …
_LAST_DELAY: Final = 0.002  # … up to this: a lock that is in constant use is free only for moments


class Locks(Generic[T]):
    """The locks of one store: a lock file per resource, created once and never deleted.

    Threads of one process queue for a mutex first, so that only one of them polls. ``timeout`` (seconds) is for the
    whole wait. Locks end with their process, however it ends.
    """

    def __init__(self, directory: Directory, timeout: float) -> None:
        self._directory = directory
        self._timeout = timeout
        self._closed = False
        self._forget_all()
        with _guard:
            _every.add(self)

    def _forget_all(self) -> None:
        self._writer = Writer()
        self._files: dict[str, LockFile[T]] = {}

    def leave_to_parent(self) -> None:
        """In a forked child: close the parent's lock files, and forget its mutexes, whose threads are not there."""
        for file in list(self._files.values()):
            file.close()
        self._forget_all()

    def close(self) -> None:
        self._closed = True
        with _guard:
            while self._files:
                self._files.popitem()[1].close()

    def check_open(self, resource: str) -> None:
        if self._closed:
            raise StoreFailed(resource, f"{resource!r}: this receiver was closed; nothing was changed")

    @contextmanager
    def hold(self, name: str, resource: str) -> Iterator[HeldLock[T]]:
        """Hold the lock file ``name``; raises `StoreBusy`, which tells who has it, at the deadline.

        However it ends, the lock is free afterwards. A signal handler that raises may come before anything could be
        noted, so what was got is asked of the locks themselves.
        """
        file, mine = self._files.get(name) or self._new_file(name, resource), False
        try:
            deadline = None if file.mutex.acquire(blocking=False) else self._queue(file, resource)
            if file.held:  # by this very thread: a signal handler, or a finalizer, in the middle of a request
                raise self._busy(name, resource)
            mine = file.held = True
            yield HeldLock(file, self._writer, self._lock(file, resource, deadline))
        finally:
            try:
                if mine:
                    try:
                        # First, and in one call: a signal comes before it or after it. And not by closing: a child
                        # process that was forked in between shares the lock. It cannot undo what the request did, so
                        # the request's answer stands whatever it says.
                        fcntl.flock(file.fd, fcntl.LOCK_UN)
                        mine = file.held = False
                    except (OSError, ValueError):
                        file.close()
                    finally:
                        if mine or file.is_forgotten:
                            file.held = False
                            file.close()
            finally:
                try:
                    file.mutex.release()
                except RuntimeError:  # whether it was acquired only the mutex knows for certain
                    mine = False

    @contextmanager
    def share(self, name: str, resource: str) -> Iterator[int]:
        """Exclude writers without writing anything, if the lock file exists. Yields the durable revision."""
        with closing(Descriptor()) as file:
            if not self._directory.has(name):
                yield UNKNOWN
                return
            self._directory.open_into(file, name, os.O_RDONLY)
            try:
                deadline = time.monotonic() + self._timeout
                if not (_try(file.fd, fcntl.LOCK_SH) or _wait_for(file.fd, deadline, fcntl.LOCK_SH)):
                    raise self._busy(name, resource)
                yield Header.decode(os.pread(file.fd, HEADER_SIZE, 0)).revision
            finally:
                fcntl.flock(file.fd, fcntl.LOCK_UN)  # closing is not enough if a child was forked meanwhile

    def _new_file(self, name: str, resource: str) -> LockFile[T]:
        self.check_open(resource)
        with _guard:
            if len(self._files) >= MAX_OPEN:
                self._close_one()
            elif _are_many():
                any(locks._close_one() for locks in (self, *_every))
            return self._files.setdefault(name, LockFile(name))

    def _queue(self, file: LockFile[T], resource: str) -> float:
        """Wait for the threads of this process. Returns the deadline, which began to run."""
        deadline = time.monotonic() + self._timeout
        if not file.mutex.acquire(timeout=self._timeout):
            raise self._busy(file.name, resource)
        return deadline

    def _lock(self, file: LockFile[T], resource: str, deadline: float | None) -> bytes:
        """Lock the file; returns its header."""
        while True:
            if file.fd < 0:
                file.open(self._directory)
            if not _try(file.fd):
                deadline = time.monotonic() + self._timeout if deadline is None else deadline
                if not _wait_for(file.fd, deadline):
                    raise self._busy(file.name, resource)
            status = self._directory.status(file.name)
            if status is not None and (status.st_dev, status.st_ino) == file.inode:
                if status.st_nlink > 1:  # the header would be written into somebody else's file
                    raise Misplaced(f"{self._directory.path}/{file.name} has another hard link; remove that link")
                return os.pread(file.fd, HEADER_SIZE, 0)
            file.close()  # a person deleted or moved the lock file: others lock the new one

    def _busy(self, name: str, resource: str) -> StoreBusy:
        header = Header()
        with suppress(OSError):
            header = Header.decode(self._directory.read(name) or b"")
        return StoreBusy(
            resource,
            f"{resource!r}: still locked after {self._timeout:g} s"
            f"{f' (last writer: {header.who})' if header.who else ''}; nothing was changed. "
            "Retry, or resume or terminate the process that is holding it",
        )

    def _close_one(self) -> bool:
        """Close the lock file that has been open for longest and is not in use. Tells whether there was one."""
        for file in list(self._files.values()):  # a copy: a finalizer may close these locks at any moment
            if file.mutex.acquire(blocking=False):
                try:
                    if not file.held:
                        file.is_forgotten = True  # by us; a thread that is about to queue for it closes it in the end
                        file.close()
                        self._files.pop(file.name, None)
                        return True
                finally:
                    file.mutex.release()
        return False


class HeldLock(Generic[T]):
    """A resource's lock while it is held, with what this receiver knows of the resource from earlier requests."""

    __slots__ = ("_file", "_header", "_writer")

    def __init__(self, file: LockFile[T], writer: Writer, header: bytes) -> None:
        self._file = file
        self._writer = writer
        self._header = header

    @property
    def cached(self) -> T | None:
        """The resource's state after this receiver's last change; ``None`` where another process or receiver may have
        changed it since."""
        file = self._file
        return file.cached if file.header == self._header else None

    @property
    def durable_revision(self) -> int:
        """The revision that is on the disk for certain."""
        return Header.decode(self._header).revision

    def cache(self, state: T) -> None:
        """Keep what was read, if no other receiver has begun a change since our last one."""
        file = self._file
        if Header.decode(self._header).writer == self._writer.id:
            file.header, file.cached = self._header, state

    def begin_change(self) -> None:
        """To be called before anything is changed: the cache goes, and the header gets our name."""
        file, writer = self._file, self._writer
        file.cached = None
        if self._header != file.header:
            header = Header.decode(self._header)
            if header.writer != writer.id:
                self._header = writer.sign(file.fd, header.revision)

    def end_change(self, revision: int, state: T) -> None:
        """To be called when the change is on the disk for certain."""
        file = self._file
        try:
            self._header = file.header = self._writer.confirm(file.fd, revision)
        except OSError:  # the change is done; at worst the next request does it once more
            return
        file.cached = state


class LockFile(Generic[T]):
    """A resource's lock file, kept open between requests, and the resource's ``cached`` state.

    The cache holds as long as the file's header is still ``header``, and the resource's files look the same.
    """

    __slots__ = ("_file", "cached", "fd", "header", "held", "inode", "is_forgotten", "mutex", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.mutex: RLock = threading.RLock()
        self.held = False
        self.is_forgotten = False
        self.fd = -1
        self.inode = (0, 0)
        self.header: bytes | None = None
        self.cached: T | None = None
        self._file = Descriptor()

    def open(self, directory: Directory) -> None:
        with suppress(OSError):
            self._file.close()  # left by an attempt that failed
        self._file = Descriptor()
        status = directory.open_into(self._file, self.name, os.O_RDWR | os.O_CREAT)
        self.inode = status.st_dev, status.st_ino
        self.fd = self._file.fd

    def close(self) -> None:
        self.cached, self.header, self.fd = None, None, -1
        with suppress(OSError):
            self._file.close()


_HEADER: Final = struct.Struct(">c8sQ")  # then, up to `_SIZE`, who the writer is, for people
_KIND: Final = b"="
_SIZE: Final = 64

HEADER_SIZE: Final = _HEADER.size
UNKNOWN: Final = 2**64 - 1  # no resource has this revision


@dataclass(frozen=True, slots=True)
class Header:
    """What a lock file says: whether the last change was completed, and who began it.

    ``writer``: the receiver that was the last to begin a change, in whatever process; empty before the first one.
    ``revision``: the resource's revision when a change, or a recovery, last ended with everything on the disk for
    certain; 0 for a resource that nothing is known of.

    Where the resource itself has another revision, its last change was interrupted: the process was killed, or an fsync
    failed. What that change did is visible, but perhaps not on the disk. Each change gives the resource a revision that
    it never had, so the header need not be written before a change begins, but for one case: a receiver that was not
    the last writer puts its name there first. So a receiver that finds the header as it left it knows that nobody else
    has begun a change since, and may use its cache.

    The header need not be durable. It is written after what it tells of is on the disk, so after a power loss it is
    right or behind, and behind costs one recovery that was not needed.
    """

    writer: bytes = b""
    revision: int = 0
    who: str = ""

    @classmethod
    def decode(cls, raw: bytes) -> Self:
        if not raw:
            return cls()
        if raw[:1] != _KIND or len(raw) < HEADER_SIZE:  # cut off, or somebody else's: it confirms nothing
            return cls(revision=UNKNOWN)
        _, writer, revision = _HEADER.unpack_from(raw)
        return cls(writer, revision, raw[HEADER_SIZE:].decode(errors="replace").strip())


class Writer:
    """A receiver in a process, as it signs lock files."""

    def __init__(self) -> None:
        self.id = os.urandom(8)
        who = f"process {os.getpid()} on {socket.gethostname()}".encode(errors="replace")
        # In place and of one size: after the first time it needs no space, not even on a full disk.
        self._who = who[: _SIZE - HEADER_SIZE].ljust(_SIZE - HEADER_SIZE)

    def sign(self, fd: int, revision: int) -> bytes:
        """Put the writer's name into the file; returns the header as it is then."""
        header = _HEADER.pack(_KIND, self.id, revision)
        os.pwrite(fd, header + self._who, 0)
        return header

    def confirm(self, fd: int, revision: int) -> bytes:
        """Change the revision, once the name is there."""
        header = _HEADER.pack(_KIND, self.id, revision)
        os.pwrite(fd, header, 0)
        return header


def _try(fd: int, mode: int = fcntl.LOCK_EX) -> bool:
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _wait_for(fd: int, deadline: float, mode: int = fcntl.LOCK_EX) -> bool:
    delay = _FIRST_DELAY
    while (rest := deadline - time.monotonic()) > 0:
        time.sleep(min(delay, rest))
        if _try(fd, mode):
            return True
        delay = min(2 * delay, _LAST_DELAY)
    return False


# For what changes with a lock file that is opened for the first time. A finalizer may close a store within it.
_guard = threading.RLock()
_every: weakref.WeakSet[Locks[Any]] = weakref.WeakSet()


def _are_many() -> bool:
    """Whether the lock files of all stores take more than their share of the files that the process may open."""
    most, _ = getrlimit(RLIMIT_NOFILE)
    return most != RLIM_INFINITY and sum(len(locks._files) for locks in _every) >= most // _SHARE


def _leave_to_parent() -> None:
    """A forked child shares the locks that its parent's threads hold, and would keep them if the parent were killed."""
    global _guard
    _guard = threading.RLock()
    for locks in list(_every):
        locks.leave_to_parent()


os.register_at_fork(after_in_child=_leave_to_parent)
