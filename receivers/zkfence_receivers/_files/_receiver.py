"""FileReceiver: resources as plain files of one folder."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO, Final, Literal, TypeVar

from .._durations import Duration, seconds
from .._paths import local_path
from .._receiver import ABSENT, EXISTED, Reply, Request, Reset, read_beside_holder
from .._snapshot import Snapshot
from .._staged import staged_in
from .._versioned import RETENTION, VersionedReceiver
from ..words import (
    CLAIMS,
    Action,
    Claimant,
    Decision,
    Mark,
    MarkCorrupt,
    OutcomeUnknown,
    ReceiverError,
    Stamp,
    StoreFailed,
    Token,
    Unfenced,
    Verdict,
    check_name,
    with_reply,
)
from ._dataset_files import DatasetFiles, read_dataset
from ._directory import PRIVATE_FILE
from ._errors import FAILURES, InDoubt, OtherForm, translate, translated
from ._folder import Folder, FolderReceiver
from ._lock import HeldLock, Locks
from ._names import Names
from ._recovery import current_state, kind_of
from ._resource import Data, ResourceFiles, ResourceState
from ._root import Keeping, Root
from ._sidecar_files import SidecarFiles
from ._staged import FileDataset, FileStream
from ._versions import FileVersions, open_version, pin, pin_name, versions_path
from ._xattr_files import XattrFiles

T = TypeVar("T")

_FILES: Final[dict[Keeping, type[ResourceFiles]]] = {
    Keeping.XATTR: XattrFiles,
    Keeping.SIDECAR: SidecarFiles,
}


class FileReceiver(VersionedReceiver):
    """Keeps each resource as a plain file in the folder ``root``: exactly the bytes that were written, nothing else.
    Or as a folder of files under one mark, see `claim_folder`.

    A resource's file is named after it, percent-encoded (``reports/7`` is ``reports%2F7``; a name that gets too long
    ends in a hash). Marks and locks are in ``root/.zkfence``, one small file of each per resource, for ever: never
    delete them, and back the folder up as a whole, with extended attributes. The list of all resets of marks is there
    too, in ``+resets``.

    Guaranteed on a local file system that keeps its own promises (fsync, rename, flock; ext4, XFS and the like): what
    the base class says, through kill -9 and power loss at any moment, for all threads and processes that use the same
    root on one machine. All of them have to be one user. A claim and a write cost an fsync of a file and one of a
    folder each, a deletion two and three; without extended attributes (older tmpfs and NFS, macOS) a write costs as
    much as a deletion. A change in a folder costs one of each new file, and two of files and four of folders beside.
    Not guaranteed: anything about those who change files in the root without a receiver. New files that they bring are
    noticed (`Unfenced`), changes within a file of ours are not; without extended attributes, neither are new files in
    the place of ours.

    ``root`` is made if only its parent exists; ``~`` is the user's folder. ``lock_timeout``: seconds that a request
    waits while others use the same resource, before it raises `StoreBusy`; a stopped process keeps a resource locked, a
    dead one does not. ``file_mode``: permissions of data files; everything else that is made is private to the user,
    ``root`` too.

    Errors beside those of the base class: `UnsafeStore` where the file system lacks something, where a symbolic link
    or the like lies in the place of a file, or where the files belong to another user; `StoreFailed` where the file
    system refused (disk full) and nothing was applied; `OutcomeUnknown` where it failed too late to say.

    A context manager: `close` gives the open files back, two folders and at most 256 lock files (those of all receivers
    together are at most a quarter of the files that the process may open).
    """

    def __init__(
        self,
        root: str | os.PathLike[str],
        *,
        lock_timeout: Duration = 10.0,
        file_mode: int = PRIVATE_FILE,
        retention: Duration = RETENTION,
        _xattrs: bool = True,
    ) -> None:
        super().__init__(retention)
        timeout = seconds(lock_timeout, "lock_timeout")
        if timeout > threading.TIMEOUT_MAX:
            raise ValueError(f"lock_timeout must be finite, got {lock_timeout!r}")
        if file_mode & ~0o777 or not file_mode & 0o400:
            raise ValueError(f"file_mode is a set of permissions that lets the owner read, not {file_mode!r}")
        self._root = Root.open(
            local_path(root), file_mode=file_mode, locks=lambda ours: Locks(ours, timeout), xattrs=_xattrs
        )
        self._locks: Locks[ResourceState] = self._root.locks
        self._files = _FILES[self._root.keeping]
        self._close = weakref.finalize(self, self._root.close)

    @property
    def keeping(self) -> Literal["xattr", "sidecar"]:
        """Where the records of writes are: in extended attributes of the files, or beside them."""
        return self._root.keeping.value

    @property
    def _folders(self) -> FolderReceiver:
        return FolderReceiver(self._root, self._locks, self)

    def close(self) -> None:
        """Close folders and lock files; no request may be under way. Later requests raise `StoreFailed`."""
        self._close()

    def claim_folder(self, resource: str, grant: Claimant | Stamp) -> Folder:
        """`Receiver.claim` for a folder: several files under one mark, changed together in one step.

        A resource is a file or a folder, for ever; who comes with the other one gets a `ReceiverError`.
        """
        return self._folders.folder(Action.CLAIM, resource, grant)

    def adopt_folder(self, resource: str, grant: Claimant | Stamp) -> Folder:
        """`Receiver.adopt` for a folder that was there before zkfence, with the files in it, as they are."""
        return self._folders.folder(Action.ADOPT, resource, grant)

    def apply_stamped_files(self, resource: str, changes: Mapping[str, bytes | None], stamp: Stamp) -> Reply:
        """`Receiver.apply_stamped` for a folder: new contents by file names, ``None`` for what is to be deleted."""
        return self._folders.apply(resource, changes, stamp)

    def mark(self, resource: str) -> Mark | None:
        return self._ask(resource, _mark_of)

    def size(self, resource: str) -> int | None:
        """Of a folder: all of its files together."""
        return self._ask(resource, lambda files: files.size())

    def snapshot(self, resource: str) -> Snapshot | None:
        # A dataset is listed after the lock has been released.
        found = self._ask(resource, self._locate)
        with translated(resource):
            return read_dataset(resource, *found) if isinstance(found, tuple) else found

    def _locate(self, files: ResourceState) -> Snapshot | tuple[Path, Token | None] | None:
        resource, token = files.resource, None if files.mark is None else files.mark.written
        if isinstance(files, DatasetFiles):
            return (versions_path(self._root, resource) / files.version, token) if files.version else None
        if not isinstance(files, ResourceFiles):
            raise OtherForm(resource, f"{resource!r} is a folder, which has no snapshots; use claim_folder()")
        self._judge(files, read_beside_holder(resource, files.mark))
        return None if files.data is Data.ABSENT else pin(self._root, resource, token)

    def _ask(self, resource: str, question: Callable[[ResourceState], T]) -> T:
        names, ours = Names.of(check_name(resource, "resource")), self._root.ours
        try:
            self._locks.check_open(resource)
            if not ours.has(names.lock) and not ours.has(names.mark):
                files = kind_of(self._root, resource, self._files)(self._root, resource)
                # An unknown resource: leave no lock file behind. Check again, in case its first writer just came.
                if files.mark is None and not ours.has(names.lock):
                    return question(files)
            with self._locks.hold(names.lock, resource) as lock:
                return question(current_state(lock, kind_of(self._root, resource, self._files), self._root, resource))
        except FAILURES as error:
            raise translate(resource, error) from error

    def _perform_single(self, request: Request) -> Reply:
        resource, action = request.resource, request.action
        try:
            with self._locks.hold(Names.of(resource).lock, resource) as lock:
                files = current_state(lock, self._files, self._root, resource)
                existed = files.data is not Data.ABSENT
                decision = self._judge(files, request)
                mark = decision.mark
                if decision.verdict is Verdict.DUPLICATE:
                    assert mark is not None
                    return Reply(existed=mark.reply == EXISTED, duplicate=True)
                if action is Action.READ:
                    return Reply(data=files.read(), existed=existed)
                assert mark is not None
                try:
                    _change(lock, files, request, mark)
                except InDoubt as error:
                    raise OutcomeUnknown(resource, request.stamp, str(error), claiming=action in CLAIMS) from error
                return Reply(existed=existed)
        except FAILURES as error:
            raise translate(resource, error) from error

    def _judge(self, files: ResourceFiles, request: Request) -> Decision:
        existed = files.data is not Data.ABSENT
        if files.mark is None and not existed:
            self._root.check_unencoded(request.resource)
        before = files.mark if files.orphaned_at is None else _mark_of_orphan(files, request)
        decision = request.judge(before, data_present=existed)
        if files.data is Data.FOREIGN and request.action is not Action.ADOPT:
            raise Unfenced(request.resource, request.stamp, files.mark)
        return decision

    def _perform_dataset(self, request: Request) -> Reply:
        resource, staged = request.resource, staged_in(request.payload)
        with translated(resource), self._locks.hold(Names.of(resource).lock, resource) as lock:
            files = current_state(lock, DatasetFiles, self._root, resource)
            files.check_link()
            mark = request.judge(files.mark, data_present=False).mark
            assert mark is not None
            lock.begin_change()
            try:
                if isinstance(staged, FileDataset):
                    files.publish(mark, staged.version)
                elif mark != files.mark:
                    files.claim(mark)
            except InDoubt as error:
                raise OutcomeUnknown(resource, request.stamp, str(error), claiming=staged is None) from error
            lock.end_change(files.revision, files)
            return Reply()

    def _open_current(self, request: Request) -> IO[bytes] | None:
        resource, names = request.resource, Names.of(request.resource)
        with translated(resource), self._locks.hold(names.lock, resource) as lock:
            files = current_state(lock, self._files, self._root, resource)
            self._judge(files, request)
            return None if files.data is Data.ABSENT else open_version(resource, Path(self._root.data.path, names.data))

    def _stage_stream(self, resource: str, stamp: Stamp) -> FileStream:
        return FileStream(self._root, resource, stamp)

    def _stage_dataset(self, resource: str, stamp: Stamp) -> FileDataset:
        return FileDataset(self._root, resource, stamp)

    def _versions(self, resource: str, *, staged: bool, bounded: bool) -> FileVersions:
        def current(files: ResourceState) -> tuple[Mark | None, str]:
            names = Names.of(resource)
            if isinstance(files, DatasetFiles):
                return files.mark, files.version
            status = self._root.data.status(names.data)
            return files.mark, "" if status is None else pin_name(resource, status)

        return FileVersions(self._root, resource, lambda: self._ask(resource, current))

    def put_reset(self, reset: Reset) -> None:
        resource = reset.resource
        try:
            with self._locks.hold(Names.of(resource).lock, resource) as lock:
                files = current_state(lock, kind_of(self._root, resource, self._files), self._root, resource)
                if files.mark != reset.before:
                    raise ReceiverError(resource, f"{resource!r}: its mark has just changed; look at it again")
                lock.begin_change()
                try:
                    files.reset(reset.after, reset.to_json())
                except InDoubt as error:
                    raise StoreFailed(
                        resource,
                        f"{resource!r}: the file system refused ({error}). Look at the mark: it may be reset",
                    ) from error
                lock.end_change(files.revision, files)
        except FAILURES as error:
            raise translate(resource, error) from error


def _change(lock: HeldLock[ResourceState], files: ResourceFiles, request: Request, mark: Mark) -> None:
    action = request.action
    if action is Action.WRITE:
        lock.begin_change()
        staged = staged_in(request.payload)
        files.write(mark, staged.source if isinstance(staged, FileStream) else request.payload)
    elif action is Action.DELETE:
        lock.begin_change()
        files.delete(with_reply(mark, request.stamp, ABSENT if files.data is Data.ABSENT else EXISTED))
    elif files.data is Data.FOREIGN:
        # A copy: whoever still has the old file open cannot change the new one.
        lock.begin_change()
        files.write(mark, files.source)
    elif mark != files.mark:
        lock.begin_change()
        files.claim(mark)
    else:
        return
    lock.end_change(files.revision, files)


def _mark_of(files: ResourceState) -> Mark | None:
    _check_mark(files)
    return files.mark


def _check_mark(files: ResourceState) -> None:
    token = files.orphaned_at
    if token is not None:
        raise MarkCorrupt(
            files.resource,
            f"its file in .zkfence is gone; the data itself only tells that its token is {token.dotted}. If the file "
            "cannot be had back, adopt() takes the data in under any newer token",
        )


def _mark_of_orphan(files: ResourceFiles, request: Request) -> Mark | None:
    """For an adoption, what data without a sidecar still tells; nothing else is done with it."""
    token = files.orphaned_at
    if token is None or request.action is not Action.ADOPT:
        _check_mark(files)
        return files.mark
    return Mark(token, token, request.stamp.lock)
