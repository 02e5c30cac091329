"""ResourceState: what the files tell of one resource, however they are kept. Record: what is stored beside its mark."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from dataclasses import dataclass, fields
from enum import Enum
from typing import ClassVar, Final, TypeVar, final

from ..words import Mark, MarkCorrupt, Token
from ._directory import FileIdentity, Source
from ._errors import OtherForm
from ._names import Names
from ._root import Root


class Data(Enum):
    """What lies where a resource's data belongs."""

    ABSENT = "absent"
    OURS = "ours"
    FOREIGN = "foreign"  # it did not come through a receiver


class ResourceState(ABC):
    """One resource as its files show it when the object is made, and then as changes through it leave it.

    Without the resource's lock only ``mark`` may be used. With it, `recover` comes first where `needs_recovery` or the
    header of the lock file says so. The object is of no use after a recovery, nor after a change that failed.

    Changes are durable when they return. An `OSError` means that a change did not happen (the mark's token may be the
    new one, its op is not), `InDoubt` that it may have.
    """

    mark: Mark | None
    revision: int
    """Of the newest record, 0 where there is none. Each change raises it."""

    _mark_identity: FileIdentity | None

    def __init__(self, root: Root, resource: str) -> None:
        self._root = root
        self.resource = resource
        self._names = Names.of(resource)

    def is_current(self) -> bool:
        """Whether the files still are those that the object knows."""
        return self._root.ours.identity(self._names.mark) == self._mark_identity

    @final
    def _read_sidecar(self, kind: type[R]) -> R | None:
        found = self._root.ours.find(self._names.mark)
        self._mark_identity = None if found is None else found.identity
        if found is None or found.content is None:
            return None
        record = decode_record(kind, found.content, self.resource)
        if record.resource != self.resource:
            raise MarkCorrupt(self.resource, f"the mark belongs to {record.resource!r}")
        return record

    @property
    def orphaned_at(self) -> Token | None:
        """The token of data whose sidecar is gone, so that nothing tells whose token it is."""
        return None

    @abstractmethod
    def size(self) -> int | None:
        """How many bytes of data there are, whoever they are from; ``None`` where there is no data."""

    @property
    @abstractmethod
    def needs_recovery(self) -> bool:
        """Whether the files show that a change was interrupted."""

    @abstractmethod
    def recover(self) -> None:
        """Finish what was committed, remove what was not, and write what stands once more, so that it is durable for
        certain. If it fails it has to be called again."""

    @abstractmethod
    def claim(self, mark: Mark) -> None:
        """Raise the mark; the data stays."""

    @abstractmethod
    def reset(self, mark: Mark, record: str) -> None:
        """Put a lower mark in the place of the present one, and ``record`` on record, in one step; the data stays."""


class ResourceFiles(ResourceState):
    """A resource that is one file."""

    data: Data
    _data_identity: FileIdentity | None

    @final
    def read(self) -> bytes | None:
        """The data, whoever it is from."""
        return None if self.data is Data.ABSENT else self._root.data.read(self._names.data)

    @property
    def source(self) -> Source:
        return Source(self._root.data, self._names.data)

    def committed(self) -> Source | None:
        """Where the current data is, even before recovery."""
        return None if self.data is Data.ABSENT else self.source

    @final
    def size(self) -> int | None:
        source = self.committed()
        return None if source is None else source.directory.size(source.name)

    def is_current(self) -> bool:
        return self._root.data.identity(self._names.data) == self._data_identity and super().is_current()

    @abstractmethod
    def write(self, mark: Mark, payload: bytes | Source) -> None:
        """Change data and mark in one step."""

    @abstractmethod
    def delete(self, mark: Mark) -> None:
        """Delete the data and change the mark in one step."""


FORMAT: Final = 2
_FILE: Final = "file"  # the form of a record that names none
_HOW: Final = {_FILE: "claim()", "folder": "claim_folder()", "dataset": "claim_dataset()"}


@dataclass(frozen=True, slots=True)
class Record:
    """What is stored beside a mark, or with the data.

    ``resource`` is kept so that a record that got to another resource's place is found out.
    ``revision`` numbers the resource's records: requests without ``op`` leave equal marks, but not equal revisions.
    """

    form: ClassVar[str] = _FILE
    """What the resource is, a file or a folder."""

    resource: str
    mark: Mark
    revision: int

    def __post_init__(self) -> None:
        """Raises ValueError for a field that cannot be."""
        if not isinstance(self.resource, str):
            raise ValueError("the resource field is not a string")
        check_number(self.revision, "revision", 1)


R = TypeVar("R", bound=Record)


def encode_record(record: Record) -> bytes:
    own = {field.name: getattr(record, field.name) for field in fields(record) if field.name != "mark"}
    form = {} if record.form == _FILE else {"form": record.form}
    line = json.dumps({"v": FORMAT, **form, **own}, ensure_ascii=False, separators=(",", ":"))
    return f"{line}\n{record.mark.to_json()}\n".encode()


def decode_record(kind: type[R], raw: bytes, resource: str) -> R:
    """Raises `MarkCorrupt` for anything that `encode_record` did not make of a ``kind``. Another resource's record is
    returned as it is."""
    line, _, mark = raw.partition(b"\n")
    try:
        own = json.loads(line)
        version, form = own.pop("v"), own.pop("form", _FILE)
        if type(version) is not int or version != FORMAT:
            raise MarkCorrupt(resource, f"unsupported format {version!r}; this version reads format {FORMAT}")
        if form not in _HOW:
            raise ValueError(f"unknown resource type {form!r}")
        if form != kind.form:
            raise OtherForm(resource, f"{resource!r} is a {form}, not a {kind.form}; use {_HOW[form]}")
        return kind(mark=Mark.from_json(mark, resource), **own)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise MarkCorrupt(resource, f"invalid file store record: {error}") from error


def check_number(number: object, what: str, lowest: int = 0) -> None:
    if type(number) is not int or not lowest <= number < 2**63:
        raise ValueError(f"invalid {what}: {number!r}")
