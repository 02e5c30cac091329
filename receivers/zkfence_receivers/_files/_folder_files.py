"""FolderFiles: a resource that is a folder of files, all under one mark."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import ClassVar, Final

from ..words import InvalidName, Mark, check_name, decode_component, encode_component
from ._directory import Descriptor, Directory, directory_mode
from ._errors import Misplaced, after_commit
from ._names import MAX_COMPONENT
from ._resource import Record, ResourceState, encode_record
from ._root import Root


class FolderFiles(ResourceState):
    """Every change is committed by renaming the sidecar, which is also the journal.

    A change puts all new files on the disk in a folder of our own ('next'), commits with a list of what is to be moved
    and what to be removed, does that, and crosses the list out. Whoever comes next finishes what was committed. What
    lies in 'next' belongs to the commit while there is a list, and is litter while there is none: a new change begins
    only after the list is crossed out, and 'next' is cleared before anything is put there.

    Those who look into the folder past the receiver may for a moment see some of a change's files and not others.
    """

    def __init__(self, root: Root, resource: str) -> None:
        super().__init__(root, resource)
        self._journal = self._read_sidecar(FolderJournal)
        self.mark = None if self._journal is None else self._journal.mark
        self.revision = 0 if self._journal is None else self._journal.revision

    @property
    def is_foreign(self) -> bool:
        """Whether there are files, and no mark."""
        with self._data() as data:
            return self._journal is None and data is not None and bool(os.listdir(data.fd))  # noqa: PTH208  # by descriptor

    def read(self, name: str) -> bytes | None:
        with self._data() as data:
            return None if data is None else data.read(component_of(name))

    def names(self) -> list[str]:
        """Without files that others have put there under a name that no receiver gives."""
        with self._data() as data:
            components = [] if data is None else data.names()
        return sorted(decode_component(component) for component in components if _is_component(component))

    def size(self) -> int | None:
        """All files together, including a committed change that recovery has yet to finish."""
        moves, removes = (self._journal.moves, self._journal.removes) if self._journal else ([], [])
        with self._data() as data, self._next() as staging:
            places = dict.fromkeys(data.names(), data) if data else {}
            places |= {name: staging for name in moves if staging and staging.has(name)}
            sizes = [place.size(name) or 0 for name, place in places.items() if name not in removes]
        return sum(sizes) if sizes else None

    def strangers(self) -> list[str]:
        """What lies there and is no file that a receiver would give."""
        with self._data() as data:
            if data is None:
                return []
            seen = {name for name in data.names() if _is_component(name)}
            return sorted(set(os.listdir(data.fd)) - seen)  # noqa: PTH208  # by descriptor

    def holds_any(self, names: list[str]) -> bool:
        """Whether one of the files is there. Raises `Misplaced` where one of them is no plain file."""
        with self._data() as data:
            found = [data is not None and data.has(component_of(name)) for name in names]
        return any(found)

    @property
    def needs_recovery(self) -> bool:
        return self._journal is not None and (self._journal.is_pending or self._journal.reset != "")

    def recover(self) -> None:
        self._root.ours.discard(self._names.temp)
        journal = self._journal
        if journal is None:
            return
        if journal.reset:
            self._root.resets.add(journal.reset)
        self._commit(replace(journal, reset=""))  # also if it is the same: so it is durable
        self._make_folders()
        if journal.is_pending:
            self._finish(journal, again=True)

    def claim(self, mark: Mark) -> None:
        is_first = self._journal is None
        self._commit(self._next_journal(mark))
        if is_first:  # now that it is known what they are
            with after_commit():
                self._make_folders()

    def change(self, mark: Mark, changes: Changes) -> None:
        """Change files and mark in one step."""
        if self._journal is None:  # first it has to be known that it is a folder
            self.claim(Mark(mark.token, None, mark.lock, mark.holder))
        with self._data() as data:
            _existing(data, self._root.data, self._names.data)
        moves = {component_of(name): content for name, content in changes.items() if content is not None}
        removes = [component_of(name) for name, content in changes.items() if content is None]
        with self._next() as found:
            staging = _existing(found, self._root.ours, self._names.next)
            _clear(staging)
            try:
                for component, content in moves.items():
                    staging.create(component, content, mode=self._root.file_mode)
                if moves:
                    staging.sync()
                journal = replace(self._next_journal(mark), moves=list(moves), removes=removes)
                self._commit(journal)
            except OSError:
                with suppress(OSError):
                    _clear(staging)  # large files must not stay behind on a full disk
                raise
        with after_commit():
            self._finish(journal)

    def reset(self, mark: Mark, record: str) -> None:
        self._commit(replace(self._next_journal(mark), reset=record))
        with after_commit():
            self._root.resets.add(record)
            self.claim(mark)

    def _next_journal(self, mark: Mark) -> FolderJournal:
        return FolderJournal(self.resource, mark, self.revision + 1)

    def _commit(self, journal: FolderJournal) -> None:
        ours, names = self._root.ours, self._names
        self._mark_identity = ours.replace(ours, names.mark, encode_record(journal), temp=names.temp)
        self._journal, self.mark, self.revision = journal, journal.mark, journal.revision

    def _finish(self, journal: FolderJournal, *, again: bool = False) -> None:
        """Do what was committed. ``again``: it was begun before, and what was done may not be on the disk."""
        with self._data() as found, self._next() as found_next:
            data = _existing(found, self._root.data, self._names.data)
            staging = _existing(found_next, self._root.ours, self._names.next)
            for component in journal.moves:
                if again and not staging.has(component) and (content := data.read(component)) is not None:
                    # Not in place: a file that is half there must never lie in 'next'.
                    mode = self._root.file_mode
                    self._root.ours.replace(staging, component, content, temp=self._names.temp, mode=mode)
                with suppress(FileNotFoundError):
                    os.rename(component, component, src_dir_fd=staging.fd, dst_dir_fd=data.fd)
            for component in journal.removes:
                with suppress(FileNotFoundError):
                    os.unlink(component, dir_fd=data.fd)
            data.sync()
        self.claim(journal.mark)  # crosses the list out

    def _make_folders(self) -> None:
        """Durably, also where they are there: perhaps they were made a moment ago, by somebody who was killed then."""
        for parent, name in ((self._root.data, self._names.data), (self._root.ours, self._names.next)):
            parent.make_subfolder(name, directory_mode(self._root.file_mode))
            parent.sync()

    def _data(self) -> AbstractContextManager[Directory | None]:
        return _opened(self._root.data, self._names.data)

    def _next(self) -> AbstractContextManager[Directory | None]:
        return _opened(self._root.ours, self._names.next)


@dataclass(frozen=True, slots=True)
class FolderJournal(Record):
    """The record beside the folder, and what is still to be done in it.

    ``moves`` and ``removes``: the files, by their names on the disk, that a committed change has still to put in
    place and to remove. ``reset``: the record of a reset of the mark, as long as it may not be in the store's list.
    """

    form: ClassVar[str] = "folder"

    moves: list[str] = field(default_factory=list)
    removes: list[str] = field(default_factory=list)
    reset: str = ""

    def __post_init__(self) -> None:
        super(FolderJournal, self).__post_init__()
        if not isinstance(self.reset, str):
            raise ValueError("the reset field is not a string")
        for name in (*self.moves, *self.removes):
            if not _is_component(name):
                raise ValueError(f"{name!r} is not a valid file name")

    @property
    def is_pending(self) -> bool:
        return bool(self.moves or self.removes)


Changes = Mapping[str, bytes | None]
"""By the file's name: its new content, or ``None`` where it is to be deleted."""

_LINE: Final = b"\n"


def encode_changes(changes: Changes) -> bytes:
    """One text for one set of changes, whatever their order was. Raises `InvalidName`."""
    names = sorted(changes)
    sizes = [
        [name, None if (content := changes[name]) is None else len(content)] for name in names if component_of(name)
    ]
    head = json.dumps(sizes, separators=(",", ":")).encode()
    return head + _LINE + b"".join(changes[name] or b"" for name in names)


def decode_changes(payload: bytes) -> dict[str, bytes | None]:
    """Undo `encode_changes`."""
    head, _, rest = payload.partition(_LINE)
    changes: dict[str, bytes | None] = {}
    for name, size in json.loads(head):
        changes[name] = None if size is None else rest[:size]
        rest = rest[size or 0 :]
    return changes


def component_of(name: str) -> str:
    """The name of the file on the disk. Raises `InvalidName`."""
    component = encode_component(check_name(name, "file"))
    if len(component) > MAX_COMPONENT:
        raise InvalidName(
            f"the file name {name!r} is too long: it is {len(component)} bytes when percent-encoded, and the limit is "
            f"{MAX_COMPONENT}"
        )
    return component


def _is_component(name: str) -> bool:
    try:
        decode_component(name)
    except (InvalidName, TypeError):
        return False
    return True


@contextmanager
def _opened(parent: Directory, name: str) -> Iterator[Directory | None]:
    """The folder ``name``, ``None`` where there is none."""
    file = Descriptor()
    try:
        yield parent.open_subfolder(name, file)
    finally:
        try:  # noqa: SIM105  # a signal could come before suppress() is there
            file.close()
        except OSError:  # nothing was written through it
            pass


def _existing(folder: Directory | None, parent: Directory, name: str) -> Directory:
    if folder is None:
        raise Misplaced(f"the directory {parent.path}/{name} is missing; restore it, or create an empty one")
    return folder


def _clear(staging: Directory) -> None:
    for component in os.listdir(staging.fd):  # noqa: PTH208  # by descriptor
        staging.discard(component)
