"""Folders: flat directories of files that share one mark, and atomic batches of changes to them."""

import json
from types import TracebackType
from typing import Self

from .._receiver import Receiver
from .._request import ABSENT, EXISTED, Reply, Request, check_payload
from ..words import (
    CLAIMS,
    Action,
    Claimant,
    Mark,
    ReceiverError,
    Stamp,
    Stamps,
    StoreFailed,
    Verdict,
    check_name,
    with_reply,
)
from ._folder_files import Changes, FolderFiles, component_of, decode_changes, encode_changes
from ._lock import HeldLock
from ._locked_request import perform_locked
from ._root import Root, check_unencoded
from ._state import ResourceState


class Folder:
    """A claimed flat directory of files, as returned by `FileReceiver.claim_folder`.

    One mark protects the whole folder, and each change or batch is one numbered request that carries the grant's token.
    File names are arbitrary strings, percent-encoded on disk like resource names. An encoded name must not exceed 255
    bytes.

    Readers that use a receiver see all of a batch or none of it, even after a crash or power failure. Programs that
    read the directory directly can see a mix of complete old and new files.

    Methods raise the same errors as those of `Handle`.
    """

    def __init__(self, receiver: FolderReceiver, resource: str, stamps: Stamps) -> None:
        self._stamps = stamps  # first, so that pickle reports its error, which says what to do
        self._receiver = receiver
        self.resource = resource

    def names(self) -> list[str]:
        """Return the sorted names of all files."""
        data = self._read(b"")
        return [] if data is None else list(json.loads(data))

    def read(self, name: str) -> bytes | None:
        """Return a file's content, or ``None`` if the file does not exist."""
        component_of(name)
        return self._read(name.encode())

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file. File and mark are durable when this returns."""
        self._change({name: check_payload(data)})

    def delete(self, name: str) -> bool:
        """Delete a file and return whether it existed."""
        return self._change({name: None}).existed

    def batch(self) -> Batch:
        """Collect changes to any number of files, and apply them atomically when the ``with`` block exits.

        The batch has the methods ``write(name, data)`` and ``delete(name)``. Nothing is applied if the block raises an
        exception or the batch is empty.
        """
        return Batch(self)

    def _read(self, payload: bytes) -> bytes | None:
        request = Request(self.resource, Action.READ, self._stamps.reading(), payload, claimed=True)
        return self._receiver._perform_timed(request).data

    def _change(self, changes: Changes) -> Reply:
        payload = encode_changes(changes)
        self._stamps.check()  # check before locking, because a forked child may inherit a lock that is never released
        with self._stamps.turn:
            stamp = self._stamps.take()
            reply = self._receiver._perform_timed(Request(self.resource, Action.CHANGE, stamp, payload, claimed=True))
            if reply.duplicate:
                self._stamps._note_duplicate(self.resource)
            return reply


class Batch:
    """The pending changes of a `Folder.batch` block. The last change to each file takes effect."""

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self._changes: dict[str, bytes | None] = {}
        self._is_open = False

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file when the batch commits."""
        self._set(name, check_payload(data))

    def delete(self, name: str) -> None:
        """Delete a file when the batch commits."""
        self._set(name, None)

    def __enter__(self) -> Self:
        if self._is_open:
            raise RuntimeError("a batch cannot be reused; call folder.batch() again")
        self._is_open = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._is_open = False
        changes, self._changes = self._changes, {}
        if error is None and changes:
            self._folder._change(changes)

    def _set(self, name: str, content: bytes | None) -> None:
        component_of(name)
        if not self._is_open:
            raise RuntimeError("a batch accepts changes only inside its with block")
        self._changes[name] = content


class FolderReceiver(Receiver):
    """Internal receiver that handles the folder requests of a `FileReceiver`."""

    def __init__(self, root: Root, store: Receiver) -> None:
        self._root = root
        self._store = store  # keep the FileReceiver alive, because its finalizer closes the root

    def folder(self, action: Action, resource: str, grant: Claimant | Stamp) -> Folder:
        return Folder(self, resource, self._claim_or_adopt(action, resource, grant))

    def apply(self, resource: str, changes: Changes, stamp: Stamp) -> Reply:
        checked = {name: None if data is None else check_payload(data) for name, data in changes.items()}
        return self._perform_timed(
            Request(check_name(resource, "resource"), Action.CHANGE, stamp, encode_changes(checked))
        )

    def mark(self, resource: str) -> Mark | None:
        raise NotImplementedError("use FileReceiver.mark for both files and folders")

    def perform(self, request: Request) -> Reply:
        return perform_locked(self._root, FolderFiles, request, self._perform_on_folder)

    def _perform_on_folder(self, lock: HeldLock[ResourceState], files: FolderFiles, request: Request) -> Reply:
        if files.mark is None:
            _check_existing_files(files, self._root, request)
        decision = request.judge(files.mark, data_present=files.is_foreign)
        mark = decision.mark
        if decision.verdict is Verdict.DUPLICATE:
            assert mark is not None
            return Reply(existed=mark.reply == EXISTED, duplicate=True)
        if request.action is Action.READ:
            return Reply(data=_read(files, request.payload.decode()))
        assert mark is not None
        return _change(lock, files, request, mark)


def _check_existing_files(files: FolderFiles, root: Root, request: Request) -> None:
    """Raise `StoreFailed` if the receiver would overlook existing files because of their names or types."""
    if not files.is_foreign:
        check_unencoded(root.data, request.resource)
    invalid = files.unsupported_entries() if request.action is Action.ADOPT else []
    if invalid:
        raise StoreFailed(
            request.resource,
            f"{request.resource!r}: the directory contains unsupported entries: "
            f"{', '.join(map(repr, invalid[:5]))}{' …' if len(invalid) > 5 else ''}. Names must be "
            "percent-encoded ('report 1.csv' becomes 'report%201.csv'), and hidden files, subdirectories and links "
            "are not allowed. Rename or move them, then adopt again. Nothing was changed",
        )


def _read(files: FolderFiles, name: str) -> bytes | None:
    return files.read(name) if name else json.dumps(files.names()).encode()


def _change(lock: HeldLock[ResourceState], files: FolderFiles, request: Request, mark: Mark) -> Reply:
    existed = False
    if request.action is Action.CHANGE:
        changes = decode_changes(request.payload)
        deletions = [name for name, content in changes.items() if content is None]
        files.contains_any(list(changes))  # raises if a target exists but is not a regular file
        existed = files.contains_any(deletions)
        if deletions:
            mark = with_reply(mark, request.stamp, EXISTED if existed else ABSENT)
        lock.begin_change()
        files.change(mark, changes)
    elif request.action not in CLAIMS:
        raise ReceiverError(request.resource, f"a folder does not support {request.action}; change its files instead")
    elif mark != files.mark:
        lock.begin_change()
        files.claim(mark)
    else:
        return Reply()
    lock.end_change(files.revision, files)
    return Reply(existed=existed)
