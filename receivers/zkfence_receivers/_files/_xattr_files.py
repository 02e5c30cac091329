"""XattrFiles: the record of a write is an extended attribute of the data file, so that one rename brings both."""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass, replace
from typing import Final

from ..words import Mark, MarkCorrupt, Token
from ._directory import FileIdentity, Source
from ._errors import after_commit
from ._resource import Data, Record, ResourceFiles, check_number, decode_record, encode_record
from ._root import Root


class XattrFiles(ResourceFiles):
    """Claims and deletions are committed by renaming the sidecar, writes by renaming the tagged data file.

    The mark is the newer of the two: the higher token, or the higher revision of one token. The sidecar's token is
    never below the data file's: it is raised first, so that a data file that loses its tag (or is removed, or restored
    from a backup) cannot lower the mark. Data without our tag is foreign, and so is data that somebody brings back
    after it was deleted.
    """

    def __init__(self, root: Root, resource: str) -> None:
        super().__init__(root, resource)
        self._codec = TagCodec(resource)
        self._sidecar = self._read_sidecar(Sidecar)
        self._tag, self.data = self._read_tag()
        sidecar, tag = self._sidecar, self._tag
        self.mark = None if sidecar is None else sidecar.mark
        self.revision = 0 if sidecar is None else sidecar.revision
        if tag is not None and (sidecar is None or tag.revision >= sidecar.base):
            if self.mark is None or (tag.token, tag.revision) > (self.mark.token, self.revision):
                self.mark = tag.mark
            self.revision = max(self.revision, tag.revision)

    @property
    def orphaned_at(self) -> Token | None:
        if self._sidecar is not None or self._tag is None or self._tag.is_complete:
            return None
        return self._tag.token

    @property
    def needs_recovery(self) -> bool:
        return self._sidecar is not None and (self._sidecar.is_deleting or self._sidecar.reset != "")

    def recover(self) -> None:
        self._root.ours.discard(self._names.temp)
        sidecar = self._sidecar
        if sidecar is not None and sidecar.reset:
            self._root.resets.add(sidecar.reset)
            sidecar = replace(sidecar, reset="")
        if sidecar is not None and sidecar.is_deleting:
            self._finish_deletion(sidecar.mark)
        elif sidecar is not None:
            self._put_sidecar(sidecar)
        if self.data is Data.OURS and self._tag is not None:
            self._put_data(self._tag, self.source)

    def claim(self, mark: Mark) -> None:
        floor, base = (0, 0) if self._sidecar is None else (self._sidecar.floor, self._sidecar.base)
        self._put_sidecar(Sidecar(self.resource, mark, self.revision + 1, floor, base))
        self.mark = mark

    def write(self, mark: Mark, payload: bytes | Source) -> None:
        if self._sidecar is None or self._sidecar.mark.token < mark.token:
            self.claim(self._claimed(mark))
        assert self._sidecar is not None
        revision = self.revision + 1
        raw = self._codec.encode(mark, revision, self._sidecar.mark)
        self._put_data(Tag(raw, revision, mark, True), payload)
        self.mark, self.revision = mark, revision

    def delete(self, mark: Mark) -> None:
        if self.data is Data.ABSENT:
            self.claim(mark)
            return
        base = 0 if self._sidecar is None else self._sidecar.base
        revision = self.revision + 1
        self._put_sidecar(Sidecar(self.resource, mark, revision, floor=revision, base=base))
        with after_commit():
            self._finish_deletion(mark)

    def reset(self, mark: Mark, record: str) -> None:
        floor = 0 if self._sidecar is None else self._sidecar.floor
        revision = self.revision + 1
        self._put_sidecar(Sidecar(self.resource, mark, revision, floor, base=revision, reset=record))
        with after_commit():
            self._root.resets.add(record)
            self.claim(mark)

    def _finish_deletion(self, mark: Mark) -> None:
        if self._is_deleted(self._tag):
            self._root.data.remove(self._names.data)
        else:
            self._root.data.sync()
        self._tag, self.data, self._data_identity = None, Data.ABSENT, None
        self.claim(mark)  # what lies there from now on is somebody else's

    def _claimed(self, mark: Mark) -> Mark:
        """What may be known of ``mark`` before its data is there: the token, but not the op."""
        if self.mark is None:
            return Mark(mark.token, None, mark.lock, mark.holder)
        if self.mark.token == mark.token:
            return self.mark
        return Mark(mark.token, self.mark.written, mark.lock, mark.holder)

    def _is_deleted(self, tag: Tag | None) -> bool:
        sidecar = self._sidecar
        if tag is None or sidecar is None or tag.revision >= sidecar.floor:
            return False
        return tag.token <= sidecar.mark.token or tag.revision < sidecar.base

    def _put_sidecar(self, sidecar: Sidecar) -> None:
        ours, names = self._root.ours, self._names
        self._mark_identity = ours.replace(ours, names.mark, encode_record(sidecar), temp=names.temp)
        self._sidecar, self.revision = sidecar, max(self.revision, sidecar.revision)

    def _put_data(self, tag: Tag, payload: bytes | Source) -> None:
        self._data_identity = self._root.ours.replace(
            self._root.data,
            self._names.data,
            payload,
            temp=self._names.temp,
            mode=self._root.file_mode,
            attribute=tag.raw,
        )
        self._tag, self.data = tag, Data.OURS

    def _read_tag(self) -> tuple[Tag | None, Data]:
        found = self._root.data.find_attribute(self._names.data)
        self._data_identity: FileIdentity | None = None if found is None else found.identity
        if found is None:
            return None, Data.ABSENT
        sidecar = None if self._sidecar is None else self._sidecar.mark
        tag = None if found.content is None else self._codec.decode(found.content, sidecar)
        if tag is None:
            return None, Data.FOREIGN
        if self._is_deleted(tag):
            assert self._sidecar is not None
            return tag, Data.ABSENT if self._sidecar.is_deleting else Data.FOREIGN
        return tag, Data.OURS


@dataclass(frozen=True, slots=True)
class Sidecar(Record):
    """The record beside the data.

    ``floor``: the revision of the last deletion, 0 before the first one; data with a lower one was deleted.
    ``base``: that of the last reset of the mark; what data with a lower one says of the mark does not count.
    ``reset``: the record of that reset, as long as it may not be in the store's list of them.
    """

    floor: int
    base: int = 0
    reset: str = ""

    def __post_init__(self) -> None:
        super(Sidecar, self).__post_init__()  # the short form does not work in a class with slots=True
        check_number(self.floor, "floor")
        check_number(self.base, "base")
        if not isinstance(self.reset, str):
            raise ValueError("the reset field is not a string")

    @property
    def is_deleting(self) -> bool:
        """Whether the data may still have to be removed: nothing was recorded after the deletion."""
        return self.revision == self.floor


_VERSION: Final = 2

# 64 bytes, which fit into an inode of ext4. With a block of its own, the attribute would cost as much as all other
# fencing.
_COMPACT: Final = struct.Struct(">BQQQ32s7s")


@dataclass(frozen=True, slots=True)
class Tag:
    """The record in a data file's attribute, as it was read. ``mark`` is complete only if ``is_complete``."""

    raw: bytes
    revision: int
    mark: Mark
    is_complete: bool

    @property
    def token(self) -> Token:
        return self.mark.token


@dataclass(frozen=True, slots=True)
class FullTag(Record):
    """The long form, for what the short one cannot tell."""


class TagCodec:
    """Writes and reads one resource's tags.

    The short form has the token, the last op and its digest, the revision, and a hash of the resource's name. Lock and
    holder are those of the sidecar that has the same token: the sidecar's token is raised before data with that token
    comes, and one token has one holder and one lock. The token that wrote is the tag's own. Where that does not give
    the mark as it has to be (data that was adopted, a deletion's reply that an uncounted write leaves standing), the
    tag is written in full.
    """

    def __init__(self, resource: str) -> None:
        self._resource = resource
        self._name = hashlib.sha256(resource.encode()).digest()[:7]

    def encode(self, mark: Mark, revision: int, sidecar: Mark | None) -> bytes:
        if (
            sidecar is not None
            and mark.token == mark.written == sidecar.token
            and mark.lock == sidecar.lock
            and mark.holder == sidecar.holder
            and mark.reply == b""
            and len(mark.digest) == (64 if mark.op else 0)
        ):
            digest = bytes.fromhex(mark.digest)
            return _COMPACT.pack(_VERSION, mark.token, mark.op, revision, digest, self._name)
        return encode_record(FullTag(self._resource, mark, revision))

    def decode(self, raw: bytes, sidecar: Mark | None) -> Tag | None:
        """``None`` for the tag of another resource: its data was copied here. Raises `MarkCorrupt`."""
        if raw[:1] == b"{":
            full = decode_record(FullTag, raw, self._resource)
            return Tag(raw, full.revision, full.mark, True) if full.resource == self._resource else None
        if not raw or raw[0] != _VERSION or len(raw) != _COMPACT.size:
            what = f"unsupported format {raw[0]}" if raw and raw[0] > _VERSION else "invalid file store record"
            raise MarkCorrupt(self._resource, f"{what}; this version reads format {_VERSION}")
        _, token, op, revision, digest, name = _COMPACT.unpack(raw)
        if name != self._name:
            return None
        try:
            token = Token(token)
            check_number(revision, "revision", 1)
        except ValueError as error:
            raise MarkCorrupt(self._resource, f"invalid file store record: {error}") from error
        known = sidecar is not None and sidecar.token == token
        mark = Mark(
            token,
            token,
            "" if sidecar is None else sidecar.lock,
            sidecar.holder if sidecar is not None and known else "",
            op,
            digest.hex() if op else "",
        )
        return Tag(raw, revision, mark, sidecar is not None)
