"""Folder: several files of one directory under one mark."""

from __future__ import annotations

import json
from types import TracebackType
from typing import Self

from .._receiver import ABSENT, EXISTED, Receiver, Reply, Request, check_payload
from ..words import (
    CLAIMS,
    Action,
    Claimant,
    Mark,
    OutcomeUnknown,
    ReceiverError,
    Stamp,
    Stamps,
    StoreFailed,
    Verdict,
    check_name,
    with_reply,
)
from ._errors import FAILURES, InDoubt, translate
from ._folder_files import Changes, FolderFiles, component_of, decode_changes, encode_changes
from ._lock import HeldLock, Locks
from ._names import Names
from ._recovery import current_state
from ._resource import ResourceState
from ._root import Root


class Folder:
    """A claimed resource that is a folder: reads and changes of its files that carry the grant's token.

    One mark guards the whole folder, and every change of it, of one file or of many, is one counted request. File names
    are free text, encoded on the disk as resource names are; a name whose encoded form is longer than 255 bytes is
    refused.

    Guaranteed: who reads through a receiver never sees a part of a batch, not even after a kill or a power loss. Not
    guaranteed: that for those who look into the folder past the receiver; each single file is whole for them, too.

    Errors are those of `Handle`.
    """

    def __init__(self, receiver: FolderReceiver, resource: str, stamps: Stamps) -> None:
        self._receiver = receiver
        self._stamps = stamps
        self.resource = resource

    def names(self) -> list[str]:
        """The names of all files, in order."""
        data = self._read(b"")
        return [] if data is None else list(json.loads(data))

    def read(self, name: str) -> bytes | None:
        """A file's content, ``None`` where there is no such file."""
        component_of(name)
        return self._read(name.encode())

    def write(self, name: str, data: bytes) -> None:
        """Replace one file's content, or make the file. When it returns, file and mark are durable."""
        self._change({name: check_payload(data)})

    def delete(self, name: str) -> bool:
        """Delete one file. Tells whether it was there."""
        return self._change({name: None}).existed

    def batch(self) -> Batch:
        """Changes of any number of files that become one step at the end of the ``with`` block.

        Nothing is sent before, and nothing at all if the block ends with an exception or names no file.
        """
        return Batch(self)

    def _read(self, payload: bytes) -> bytes | None:
        request = Request(self.resource, Action.READ, self._stamps.reading(), payload, claimed=True)
        return self._receiver._perform_told(request).data

    def _change(self, changes: Changes) -> Reply:
        payload = encode_changes(changes)
        self._stamps.check()  # before the turn too: in a forked child it may never come
        with self._stamps.turn:
            stamp = self._stamps.take()
            reply = self._receiver._perform_told(Request(self.resource, Action.CHANGE, stamp, payload, claimed=True))
            if reply.duplicate:
                self._stamps._note_duplicate(self.resource)
            return reply


class Batch:
    """The changes of a `Folder.batch` block. The last word about a file counts."""

    def __init__(self, folder: Folder) -> None:
        self._folder = folder
        self._changes: dict[str, bytes | None] = {}
        self._is_open = False

    def write(self, name: str, data: bytes) -> None:
        """Have the file with this content at the end."""
        self._set(name, check_payload(data))

    def delete(self, name: str) -> None:
        """Have no such file at the end."""
        self._set(name, None)

    def __enter__(self) -> Self:
        if self._is_open:
            raise RuntimeError("a batch is one with block; ask the folder for another one")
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
            raise RuntimeError("a batch takes changes in its with block only")
        self._changes[name] = content


class FolderReceiver(Receiver):
    """The folders of a file store. Not for users: `FileReceiver` makes them."""

    def __init__(self, root: Root, locks: Locks[ResourceState], store: Receiver) -> None:
        self._root = root
        self._locks = locks
        self._store = store  # closes the root when nobody has it any more

    def folder(self, action: Action, resource: str, grant: Claimant | Stamp) -> Folder:
        """Claim or adopt a folder."""
        return Folder(self, resource, self._take(action, resource, grant))

    def apply(self, resource: str, changes: Changes, stamp: Stamp) -> Reply:
        checked = {name: None if data is None else check_payload(data) for name, data in changes.items()}
        return self._perform_told(
            Request(check_name(resource, "resource"), Action.CHANGE, stamp, encode_changes(checked))
        )

    def mark(self, resource: str) -> Mark | None:
        raise NotImplementedError("FileReceiver.mark is for both forms")

    def perform(self, request: Request) -> Reply:
        resource, stamp = request.resource, request.stamp
        try:
            with self._locks.hold(Names.of(resource).lock, resource) as lock:
                files = current_state(lock, FolderFiles, self._root, resource)
                if files.mark is None:
                    _check_for_strangers(files, self._root, request)
                decision = request.judge(files.mark, data_present=files.is_foreign)
                mark = decision.mark
                if decision.verdict is Verdict.DUPLICATE:
                    assert mark is not None
                    return Reply(existed=mark.reply == EXISTED, duplicate=True)
                if request.action is Action.READ:
                    return Reply(data=_read(files, request.payload.decode()))
                assert mark is not None
                try:
                    return _change(lock, files, request, mark)
                except InDoubt as error:
                    claiming = request.action in CLAIMS
                    raise OutcomeUnknown(resource, stamp, str(error), claiming=claiming) from error
        except FAILURES as error:
            raise translate(resource, error) from error


def _check_for_strangers(files: FolderFiles, root: Root, request: Request) -> None:
    """Raise `StoreFailed` for what was there before zkfence and would not be seen."""
    if not files.is_foreign:
        root.check_unencoded(request.resource)
    strangers = files.strangers() if request.action is Action.ADOPT else []
    if strangers:
        raise StoreFailed(
            request.resource,
            f"{request.resource!r}: the folder has {', '.join(map(repr, strangers[:5]))}"
            f"{' …' if len(strangers) > 5 else ''}, which no receiver can see: names are percent-encoded "
            "('report 1.csv' is 'report%201.csv'), and hidden files, folders and links are none. Rename or move them, "
            "then adopt. Nothing was changed",
        )


def _read(files: FolderFiles, name: str) -> bytes | None:
    return files.read(name) if name else json.dumps(files.names()).encode()


def _change(lock: HeldLock[ResourceState], files: FolderFiles, request: Request, mark: Mark) -> Reply:
    existed = False
    if request.action is Action.CHANGE:
        changes = decode_changes(request.payload)
        deletions = [name for name, content in changes.items() if content is None]
        files.holds_any(list(changes))  # raises where something else than a file is in the place of one
        existed = files.holds_any(deletions)
        if deletions:
            mark = with_reply(mark, request.stamp, EXISTED if existed else ABSENT)
        lock.begin_change()
        files.change(mark, changes)
    elif request.action not in CLAIMS:
        raise ReceiverError(request.resource, f"a folder has no {request.action}; change its files")
    elif mark != files.mark:
        lock.begin_change()
        files.claim(mark)
    else:
        return Reply()
    lock.end_change(files.revision, files)
    return Reply(existed=existed)
