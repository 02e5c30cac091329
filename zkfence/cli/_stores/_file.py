"""Command-line support for file stores."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Annotated, Final

import typer

from zkfence_receivers import FileReceiver, MemoryReceiver
from zkfence_receivers._mounts import mounted_in
from zkfence_receivers.words import encode_component

from ._store import AddressError, Findings, Opened, Store, absent, on_disk, trial_in

_OURS: Final = ".zkfence"

Folder = Annotated[
    str, typer.Argument(metavar="DIRECTORY", help="Root directory of the store, as a path or a file: URL.")
]


class FileStore(Store):
    kind = "file"
    summary = "FileReceiver: a directory of plain files."
    example = "/srv/reports"
    adopts = "the file with that name in the directory"

    def __init__(self, folder: Folder) -> None:
        super().__init__(folder)
        self._folder = Path(self.url.address)

    @property
    def _is_new(self) -> bool:
        """Whether the directory exists but has never been opened by a receiver."""
        return self._folder.is_dir() and not (self._folder / _OURS).is_dir()

    def open(self, *, as_it_is: bool = False) -> AbstractContextManager[Opened]:
        if not self._folder.exists():
            raise absent(self._folder)
        if as_it_is and not (self._folder / _OURS).is_dir():
            raise AddressError(f"{self._folder} is not a file store: it has no {_OURS} directory")
        if not self._folder.is_dir():
            raise AddressError(f"{self._folder} is not a directory")
        return super().open(as_it_is=as_it_is)

    def make(self) -> None:
        with self.open():
            pass

    def preview(self) -> AbstractContextManager[Opened]:
        if self._is_new:  # a new store has no marks, and `describe_data` reports its files
            return nullcontext(Opened(MemoryReceiver(), str(self._folder)))
        return self.open(as_it_is=True)

    @contextmanager
    def _trial(self) -> Iterator[Opened]:
        with trial_in(self._folder) if self._is_new else nullcontext(self._folder) as folder:
            store = FileStore(str(folder))
            store.url.options = self.url.options | {"durability": "asserted"}  # `inspect` checks the file system
            with store.open() as opened:
                yield opened

    def inspect(self) -> Findings:
        """Check that a directory supports durable claims. A directory that is not a store yet is left unchanged."""
        found = on_disk(self._folder, sqlite=False, asserted=self._asserted)
        if mounted := sorted(mounted_in(found.facts["folder"])):
            found.warnings.append(f"these entries are mount points and cannot be resources: {', '.join(mounted)}")
        with self._trial() as (receiver, _):
            assert isinstance(receiver, FileReceiver)
            xattr = receiver.keeping == "xattr"
        found.facts["records"] = "in extended attributes" if xattr else "in sidecar files (more fsync calls)"
        return found

    def instead(self, resource: str) -> str | None:
        path = self._folder / encode_component(resource)
        if path.is_dir():
            return f"a directory with {sum(each.is_file() for each in path.iterdir())} files"
        return f"{path.stat().st_size:,} bytes" if self._is_new and path.is_file() else None
