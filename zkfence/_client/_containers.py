"""Container nodes in transactions, which kazoo does not support."""

from typing import Final

from kazoo.protocol import serialization as wire

_ERROR: Final = -1  # the type of every result of a failed transaction


class CreateContainer(wire.Create):
    type = 19


class Transaction(wire.Transaction):
    """A transaction whose response is parsed only if it failed. A successful one yields an empty list.

    The result for a container includes a stat, which kazoo does not expect. A parse error would stop a plain client.
    """

    @classmethod
    def deserialize(cls, data: bytes, offset: int) -> list[object]:
        (first_type,) = wire.int_struct.unpack_from(data, offset)
        return super().deserialize(data, offset) if first_type == _ERROR else []
