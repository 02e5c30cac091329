"""The wire format of `MemoryZooKeeper`: decoding requests, applying them to nodes and encoding responses."""

import struct
from collections.abc import Callable, Collection
from typing import Any, Final, NamedTuple

from kazoo.exceptions import RolledBackError, RuntimeInconsistency, UnimplementedError, ZookeeperError

from ._memory_tree import MemoryNode, Transaction, Watch

_INT: Final = struct.Struct("!i")
_STAT: Final = struct.Struct("!qqqqiiiqiiq")
_MULTI_HEADER: Final = struct.Struct("!i?i")  # header of each operation in a multi request: type, done flag, error
_MULTI_END: Final = _MULTI_HEADER.pack(-1, True, -1)


class Fields:
    """A sequential reader for the fields of a message."""

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._offset = 0

    def unpack(self, form: struct.Struct) -> tuple[Any, ...]:
        values = form.unpack_from(self._message, self._offset)
        self._offset += form.size
        return values

    def integer(self) -> int:
        number: int = self.unpack(_INT)[0]
        return number

    def flag(self) -> bool:
        self._offset += 1
        return self._message[self._offset - 1] != 0

    def buffer(self) -> bytes | None:
        length = self.integer()
        if length < 0:
            return None
        self._offset += length
        if self._offset > len(self._message):
            raise ValueError("a field is longer than its message")
        return self._message[self._offset - length : self._offset]

    def text(self) -> str:
        return (self.buffer() or b"").decode()

    def acl(self) -> bytes:
        """Return an ACL as opaque bytes."""
        start = self._offset
        for _ in range(self.integer()):
            self.integer(), self.buffer(), self.buffer()
        return self._message[start : self._offset]


def buffer(value: bytes | None) -> bytes:
    return _INT.pack(-1) if value is None else _INT.pack(len(value)) + value


def text(value: str) -> bytes:
    return buffer(value.encode())


def _stat(node: MemoryNode) -> bytes:
    return _STAT.pack(
        node.czxid,
        node.mzxid,
        node.ctime,
        node.mtime,
        node.version,
        node.cversion,
        node.aversion,
        node.owner,
        len(node.data or b""),
        len(node.children),
        node.pzxid,
    )


def texts(values: Collection[str]) -> bytes:
    return _INT.pack(len(values)) + b"".join(map(text, values))


class Read(NamedTuple):
    """A read request type: its response encoder, and the kind of watch that it can set."""

    encode_response: Callable[[MemoryNode], bytes]
    watches: Watch | None


EXISTS: Final = 3
READS: Final = {
    EXISTS: Read(_stat, Watch.DATA),
    4: Read(lambda node: buffer(node.data) + _stat(node), Watch.DATA),  # getData
    6: Read(lambda node: node.acl + _stat(node), None),  # getACL
    8: Read(lambda node: texts(node.children), Watch.CHILDREN),  # getChildren
    12: Read(lambda node: texts(node.children) + _stat(node), Watch.CHILDREN),  # getChildren2
}


class _Write(NamedTuple):
    fields: tuple[Callable[[Fields], object], ...]
    change: Callable[..., Any]  # a method of Transaction
    encode_response: Callable[[Any], bytes]

    def read(self, fields: Fields) -> list[object]:
        return [field(fields) for field in self.fields]

    def apply(self, transaction: Transaction, values: list[object]) -> bytes:
        return self.encode_response(self.change(transaction, *values))


_CREATE_FIELDS: Final = (Fields.text, Fields.buffer, Fields.acl, Fields.integer)
_WRITES: Final = {
    1: _Write(_CREATE_FIELDS, Transaction.create, lambda created: text(created[0])),  # create
    2: _Write((Fields.text, Fields.integer), Transaction.delete, lambda _: b""),  # delete
    5: _Write((Fields.text, Fields.buffer, Fields.integer), Transaction.set_data, _stat),  # setData
    7: _Write((Fields.text, Fields.acl, Fields.integer), Transaction.set_acl, _stat),  # setACL
    13: _Write((Fields.text, Fields.integer), Transaction.check, lambda _: b""),  # check
    15: _Write(_CREATE_FIELDS, Transaction.create, lambda created: text(created[0]) + _stat(created[1])),  # create2
}
_DELETE: Final = 2
_MULTI: Final = 14
_CREATE2: Final = 15
_CREATE_CONTAINER: Final = 19  # in a transaction, its result has the type of create2
_WRITES[_CREATE_CONTAINER] = _WRITES[_CREATE2]


def write(kind: int, fields: Fields, transaction: Transaction) -> bytes:
    """Apply a write request of type ``kind`` to ``transaction`` and return the response. May raise ZookeeperError."""
    if kind == _MULTI:
        return _write_all(fields, transaction)
    write_type = _write_type(kind)
    return write_type.apply(transaction, write_type.read(fields))


def is_deletion(kind: int, fields: Fields) -> bool:
    """Return whether the request deletes a node, or is a transaction that starts with a deletion."""
    return (fields.integer() if kind == _MULTI else kind) == _DELETE


def _write_all(fields: Fields, transaction: Transaction) -> bytes:
    parts = []
    while not (header := fields.unpack(_MULTI_HEADER))[1]:
        write_type = _write_type(header[0])
        parts.append((_CREATE2 if header[0] == _CREATE_CONTAINER else header[0], write_type, write_type.read(fields)))
    results: list[bytes] = []
    try:
        for kind, write_type, values in parts:
            results.append(_MULTI_HEADER.pack(kind, False, 0) + write_type.apply(transaction, values))
    except ZookeeperError as error:
        transaction.undo()
        done = len(results)
        codes = [RolledBackError.code] * done + [error.code] + [RuntimeInconsistency.code] * (len(parts) - done - 1)
        results = [_MULTI_HEADER.pack(-1, False, code) + _INT.pack(code) for code in codes]
    return b"".join(results) + _MULTI_END


def _write_type(kind: int) -> _Write:
    if kind not in _WRITES:
        raise UnimplementedError(f"requests of type {kind}")
    return _WRITES[kind]
