"""Single-file resources on file systems without extended attributes, where the sidecar doubles as a journal."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum

from ..words import Action, Mark, digest_of
from ._directory import Source
from ._errors import after_commit
from ._resource import Data, Record, ResourceFiles, encode_record
from ._root import Root


class SidecarFiles(ResourceFiles):
    """A file whose changes are all committed by replacing the sidecar.

    A write syncs the new data to ``NAME.next``, commits, and moves it into place. A deletion commits, then unlinks.
    After a crash, the next request completes the change. A file written outside the receiver is detected only if the
    resource should have no data.
    """

    def __init__(self, root: Root, resource: str) -> None:
        super().__init__(root, resource)
        self._journal = self._read_sidecar(Journal)
        self.mark = None if self._journal is None else self._journal.mark
        self.revision = 0 if self._journal is None else self._journal.revision
        self._look_at_data()

    def is_current(self) -> bool:
        return super().is_current() and self._root.ours.identity(self._names.next) is None

    @property
    def needs_recovery(self) -> bool:
        if self._journal is not None and (self._journal.content is Content.LEAVING or self._journal.reset):
            return True
        return self._root.ours.has(self._names.next)

    def committed(self) -> Source | None:
        journal = self._journal
        if journal is not None and journal.content is Content.PRESENT and self._next_is_committed(journal):
            return Source(self._root.ours, self._names.next)
        return None if journal is not None and journal.content is Content.LEAVING else super().committed()

    def recover(self) -> None:
        journal, ours, names = self._journal, self._root.ours, self._names
        ours.discard(names.temp)
        if journal is not None and journal.reset:
            self._root.resets.add(journal.reset)
            journal = replace(journal, reset="")
        if journal is not None and journal.content is Content.PRESENT and self._next_is_committed(journal):
            ours.move(names.next, self._root.data, names.data)
        ours.discard(names.next)  # needed even after the move: renaming between two links to one file keeps both
        if journal is not None and journal.content is Content.LEAVING:
            self._finish_deletion(journal)
        elif journal is not None:
            self._look_at_data()
            if self.data is Data.OURS:
                self._put_data(journal, self.source)
            else:
                self._commit(journal)

    def claim(self, mark: Mark) -> None:
        self._commit(self._changed(mark))

    def write(self, mark: Mark, payload: bytes | Source) -> None:
        self._put_data(self._changed(mark, Content.PRESENT), payload)

    def delete(self, mark: Mark) -> None:
        if self.data is Data.ABSENT:
            self._commit(self._changed(mark, Content.ABSENT))
            return
        journal = self._changed(mark, Content.LEAVING)
        self._commit(journal)
        with after_commit():
            self._finish_deletion(journal)

    def reset(self, mark: Mark, record: str) -> None:
        self._commit(replace(self._changed(mark), reset=record))
        with after_commit():
            self._root.resets.add(record)
            self.claim(mark)

    def _changed(self, mark: Mark, content: Content | None = None) -> Journal:
        revision = self.revision + 1
        if content is not None:
            return Journal(self.resource, mark, revision, content)
        if self._journal is None:
            return Journal(self.resource, mark, revision, Content.ABSENT)
        return replace(self._journal, mark=mark, revision=revision, reset="")

    def _put_data(self, journal: Journal, payload: bytes | Source) -> None:
        ours, names = self._root.ours, self._names
        # Replace atomically, because NAME.next may hold the only durable copy of an interrupted commit's data.
        # Sync it, because the data must be durable before its commit.
        ours.replace(ours, names.next, payload, temp=names.temp, mode=self._root.file_mode)
        try:
            if isinstance(payload, Source):
                digest = payload.staged_digest or Source(ours, names.next).digest()
            else:
                digest = digest_of(Action.WRITE, payload)
            self._commit(replace(journal, digest=digest))
        except OSError:
            with suppress(OSError):
                ours.discard(names.next)
            raise
        with after_commit():
            ours.move(names.next, self._root.data, names.data)
            self._look_at_data()

    def _finish_deletion(self, journal: Journal) -> None:
        self._root.data.remove(self._names.data)
        self._commit(replace(journal, content=Content.ABSENT, revision=journal.revision + 1))
        self._look_at_data()

    def _commit(self, journal: Journal) -> None:
        ours, names = self._root.ours, self._names
        self._mark_identity = ours.replace(ours, names.mark, encode_record(journal), temp=names.temp)
        self._journal, self.mark, self.revision = journal, journal.mark, journal.revision

    def _look_at_data(self) -> None:
        self._data_identity = self._root.data.plain_identity(self._names.data)
        if self._data_identity is None:
            self.data = Data.ABSENT
        elif self._journal is None or self._journal.content is Content.ABSENT:
            self.data = Data.FOREIGN
        else:
            self.data = Data.OURS

    def _next_is_committed(self, journal: Journal) -> bool:
        ours, name = self._root.ours, self._names.next
        return ours.has(name) and Source(ours, name).digest() == journal.digest


@dataclass(frozen=True, slots=True)
class Journal(Record):
    """A file's sidecar, including the state that its data file must reach.

    ``digest`` is the content's hash, which distinguishes a committed ``NAME.next`` from a later, uncommitted one.
    ``reset`` is a pending reset log entry.
    """

    content: Content
    digest: str = ""
    reset: str = ""

    def __post_init__(self) -> None:
        super(Journal, self).__post_init__()
        object.__setattr__(self, "content", Content(self.content))
        for text in (self.digest, self.reset):
            if not isinstance(text, str):
                raise ValueError(f"{text!r} is not a string")


class Content(StrEnum):
    """The committed state of the data file."""

    ABSENT = "absent"  # any existing file is foreign
    PRESENT = "present"  # in place, or still in NAME.next
    LEAVING = "leaving"  # deleted, but the file may not be unlinked yet
