"""The subset of MessagePack needed to exchange pipelines and their results with the server's cmsgpack."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

Unpacked = int | bytes | None | list["Unpacked"]

_NIL: Final = (0xC0, 0xC2)  # Lua represents a nil reply as false
_SHORT_TEXTS: Final = [bytes((0xA0 | size,)) for size in range(32)]
# These map a type byte to the width in bytes of the integer or length that follows it.
_INTEGERS: Final = {0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8}
_SIGNED: Final = {0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8}
_TEXTS: Final = {0xD9: 1, 0xDA: 2, 0xDB: 4, 0xC4: 1, 0xC5: 2, 0xC6: 4}
_LISTS: Final = {0xDC: 2, 0xDD: 4}


def pack_text(text: bytes) -> bytes:
    size = len(text)
    if size < len(_SHORT_TEXTS):
        return _SHORT_TEXTS[size] + text
    return (b"\xda" + size.to_bytes(2) if size < 2**16 else b"\xdb" + size.to_bytes(4)) + text


def pack_integer(number: int) -> bytes:
    """Encode an integer from 0 to 2**32-1."""
    return bytes((number,)) if number < 0x80 else b"\xce" + number.to_bytes(4)


def pack_list(items: Sequence[bytes]) -> bytes:
    """Encode a list of already encoded items."""
    size = len(items)
    head = bytes((0x90 | size,)) if size < 16 else b"\xdd" + size.to_bytes(4)
    return head + b"".join(items)


def unpack(packed: bytes) -> Unpacked:
    """Decode ``packed``. Raises `ValueError` unless it contains exactly one value."""
    try:
        value, end = _value(packed, 0)
    except IndexError:
        raise ValueError("truncated MessagePack value") from None
    if end != len(packed):
        raise ValueError("trailing bytes after the MessagePack value")
    return value


def _value(packed: bytes, at: int) -> tuple[Unpacked, int]:
    first = packed[at]
    at += 1
    if first < 0x80:
        return first, at
    if first >= 0xE0:
        return first - 256, at
    if first in _NIL:
        return None, at
    if first & 0xF0 == 0x90:
        return _items(packed, at, first & 0x0F)
    if first & 0xE0 == 0xA0:
        return _text(packed, at, first & 0x1F)
    for kinds in (_INTEGERS, _SIGNED, _TEXTS, _LISTS):
        if first in kinds:
            number, at = _number(packed, at, kinds[first], signed=kinds is _SIGNED)
            if kinds is _TEXTS:
                return _text(packed, at, number)
            return _items(packed, at, number) if kinds is _LISTS else (number, at)
    raise ValueError(f"unsupported MessagePack type {first:#x}")


def _number(packed: bytes, at: int, size: int, *, signed: bool) -> tuple[int, int]:
    if at + size > len(packed):
        raise IndexError
    return int.from_bytes(packed[at : at + size], signed=signed), at + size


def _text(packed: bytes, at: int, size: int) -> tuple[bytes, int]:
    if at + size > len(packed):
        raise IndexError
    return packed[at : at + size], at + size


def _items(packed: bytes, at: int, size: int) -> tuple[list[Unpacked], int]:
    items = []
    for _ in range(size):
        item, at = _value(packed, at)
        items.append(item)
    return items, at
