"""Model of a disk on which only fsynced data is durable, and a recorder for FileReceiver's system calls.

After a power loss, any subset of a directory's unsynced entry changes may have been applied. An unsynced file has its
old content, its new content, or half of the new content. If a directory's own entry is lost, so are its files.
"""

import itertools
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import pytest

from zkfence_receivers import FileReceiver

TAG: Final = "user.zkfence"

# Recorded events


@dataclass(frozen=True)
class Create:
    folder: str
    name: str
    inode: int


@dataclass(frozen=True)
class MakeFolder:
    folder: str
    name: str


@dataclass(frozen=True)
class Write:
    inode: int
    content: bytes


@dataclass(frozen=True)
class SetTag:
    inode: int
    tag: bytes


@dataclass(frozen=True)
class Rename:
    folder: str
    name: str
    to: str
    new_name: str


@dataclass(frozen=True)
class Unlink:
    folder: str
    name: str


@dataclass(frozen=True)
class SyncFile:
    inode: int


@dataclass(frozen=True)
class SyncFolder:
    folder: str


@dataclass(frozen=True)
class Sent:
    pass


@dataclass(frozen=True)
class Acknowledged:
    pass


NameChange = Create | MakeFolder | Rename | Unlink
Event = NameChange | Write | SetTag | SyncFile | SyncFolder | Sent | Acknowledged


class Recorder:
    """Recorder of a receiver's system calls on its data and metadata directories."""

    def __init__(self, store: FileReceiver) -> None:
        self.events: list[Event] = []
        self._roots = {store._root.data.fd: "data", store._root.meta.fd: "ours"}
        self._folders = dict(self._roots)
        self._inodes: dict[int, int] = {}
        self._numbers = itertools.count(1)

    def patch(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for name in ("open", "mkdir", "write", "setxattr", "rename", "unlink", "fsync"):
            monkeypatch.setattr(os, name, self._recording(getattr(os, name), getattr(self, f"_{name}")))

    @staticmethod
    def _recording(original: Callable[..., Any], record: Callable[..., None]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            result = original(*arguments, **options)
            record(result, *arguments, **options)
            return result

        return call

    def _open(self, fd: int, name: str, flags: int, mode: int = 0, *, dir_fd: int | None = None) -> None:
        self._inodes.pop(fd, None)
        self._folders.pop(fd, None)
        if dir_fd in self._folders and flags & os.O_DIRECTORY:
            self._folders[fd] = f"{self._folders[dir_fd]}/{name}"
        # Checking for O_EXCL skips lock files, which need not be durable.
        elif dir_fd in self._folders and flags & os.O_EXCL:
            self._inodes[fd] = next(self._numbers)
            self.events.append(Create(self._folders[dir_fd], name, self._inodes[fd]))

    def _mkdir(self, _: None, name: str, mode: int, *, dir_fd: int) -> None:
        self.events.append(MakeFolder(self._folders[dir_fd], name))

    def _write(self, written: int, fd: int, content: bytes) -> None:
        if fd in self._inodes:
            self.events.append(Write(self._inodes[fd], bytes(content[:written])))

    def _setxattr(self, _: None, fd: int, name: str, value: bytes) -> None:
        self.events.append(SetTag(self._inodes[fd], value))

    def _rename(self, _: None, name: str, new_name: str, *, src_dir_fd: int, dst_dir_fd: int) -> None:
        self.events.append(Rename(self._folders[src_dir_fd], name, self._folders[dst_dir_fd], new_name))

    def _unlink(self, _: None, name: str, *, dir_fd: int) -> None:
        self.events.append(Unlink(self._folders[dir_fd], name))

    def _fsync(self, _: None, fd: int) -> None:
        if fd in self._folders:
            self.events.append(SyncFolder(self._folders[fd]))
        elif fd in self._inodes:
            self.events.append(SyncFile(self._inodes[fd]))


# Disk model


@dataclass(frozen=True)
class File:
    content: bytes = b""
    tag: bytes | None = None

    @property
    def half(self) -> File:
        return File(self.content[: len(self.content) // 2], self.tag)


FOLDER: Final = File(b"a folder")
_FOLDER: Final = -1  # placeholder inode number for directories

Folders = dict[str, dict[str, int]]
Layout = tuple[tuple[str, str, File], ...]


@dataclass
class Disk:
    """State of the simulated disk.

    ``now`` holds the files as processes see them, and ``safe`` holds the fsynced files. ``visible`` holds the directory
    entries that processes see, and ``durable`` holds the fsynced entries. ``pending`` lists the unsynced entry changes
    in order. A rename counts as a single change to its target directory.
    """

    now: dict[int, File] = field(default_factory=dict)
    safe: dict[int, File] = field(default_factory=dict)
    visible: Folders = field(default_factory=lambda: defaultdict(dict))
    durable: Folders = field(default_factory=lambda: defaultdict(dict))
    pending: list[tuple[NameChange, int]] = field(default_factory=list)

    def apply(self, event: Event) -> None:
        match event:
            case Create(inode=inode):
                self.now[inode] = File()
                self._change(event, inode)
            case MakeFolder():
                self._change(event, _FOLDER)
            case Rename(folder=folder, name=name) | Unlink(folder=folder, name=name):
                self._change(event, self.visible[folder][name])
            case Write(inode, content):
                self.now[inode] = File(self.now[inode].content + content, self.now[inode].tag)
            case SetTag(inode, tag):
                self.now[inode] = File(self.now[inode].content, tag)
            case SyncFile(inode):
                self.safe[inode] = self.now[inode]
            case SyncFolder(folder):
                done = [change for change in self.pending if _folder_of(change[0]) == folder]
                self.pending = [change for change in self.pending if _folder_of(change[0]) != folder]
                for change, inode in done:
                    _rename(self.durable, change, inode)

    def _change(self, event: NameChange, inode: int) -> None:
        self.pending.append((event, inode))
        _rename(self.visible, event, inode)

    def after_power_loss(self) -> Iterator[Layout]:
        """Yield every layout that the disk can have after a power loss."""
        for happened in itertools.product((False, True), repeat=len(self.pending)):
            folders: Folders = defaultdict(dict, {folder: dict(names) for folder, names in self.durable.items()})
            for change, inode in itertools.compress(self.pending, happened):
                _rename(folders, change, inode)
            places = [
                (folder, name, inode)
                for folder, names in sorted(folders.items())
                for name, inode in names.items()
                if _exists(folders, folder)
            ]
            for versions in itertools.product(*(self._versions(inode) for _, _, inode in places)):
                yield tuple(
                    (folder, name, version) for (folder, name, _), version in zip(places, versions, strict=True)
                )

    def _versions(self, inode: int) -> set[File]:
        if inode == _FOLDER:
            return {FOLDER}
        safe, now = self.safe.get(inode, File()), self.now[inode]
        return {safe} if safe == now else {safe, now, now.half}


def _exists(folders: Folders, folder: str) -> bool:
    parent, _, name = folder.rpartition("/")
    return not parent or folders[parent].get(name) == _FOLDER


def _folder_of(change: NameChange) -> str:
    return change.to if isinstance(change, Rename) else change.folder


def _rename(folders: Folders, change: NameChange, inode: int) -> None:
    match change:
        case Create(folder, name) | MakeFolder(folder, name):
            folders[folder][name] = inode
        case Unlink(folder, name):
            folders[folder].pop(name, None)
        case Rename(folder, name, to, new_name):
            if folders[folder].get(name) == inode:
                del folders[folder][name]
            folders[to][new_name] = inode


def put(path: Path, file: File) -> None:
    """Create a modeled file or directory on the real file system."""
    if file is FOLDER:
        path.mkdir()
        return
    path.write_bytes(file.content)
    if file.tag is not None:
        os.setxattr(path, TAG, file.tag)


def fsyncs_of(events: list[Event]) -> list[int]:
    return [number for number, event in enumerate(events) if isinstance(event, SyncFile | SyncFolder)]
