"""A runtime test of whether a store enforces conditional writes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from typing import Final

from ._errors import Failed, Kind
from ._objects import Objects
from ._pointer import probe_key
from ._threads import in_thread

_AT_ONCE: Final = 5  # boto3's default pool has ten connections
_START: Final = 10.0  # seconds that the writers wait for each other at the barrier
_NOT_READ: Final = "a read did not return the last acknowledged write, or a rejected write was applied"
_TWO_STEPS: Final = (
    "its conditional writes are not atomic, so two conflicting writes can both succeed, or its ETags do not change "
    "with the object"
)


class Unfit(Exception):
    """The store lacks a guarantee that the receiver needs. The message names it."""


def probe(objects: Objects, prefix: str) -> None:
    """Test conditional writes on temporary objects. Raises `ProbeFailed` or `CallFailed`.

    Each object gets few writes, because some stores allow only one write per object per second.
    """
    with _trial(objects, prefix) as key:
        _accepted(objects, key, b"first", None)
        if _accepted(objects, key, b"second", None):
            raise Unfit("it ignores If-None-Match: the same object was created twice")
        found = objects.get(key)
        if found is None or found.data != b"first":
            raise Unfit(_NOT_READ)
        if _accepted(objects, key, b"wrong", objects.no_etag):
            raise Unfit("it ignores If-Match: an object was replaced although its ETag did not match")
        _burst(objects, key, found.etag)
    with _trial(objects, prefix) as key:
        _burst(objects, key, None)


def _accepted(objects: Objects, key: str, data: bytes, etag: str | None) -> bool:
    """Return whether a conditional write succeeded. Raises `CallFailed` for errors other than a failed condition."""
    try:
        objects.replace(key, data, etag)
    except Failed as failed:
        if failed.kind in (Kind.CONDITION, Kind.MISSING):
            return False
        raise
    return True


def _burst(objects: Objects, key: str, etag: str | None) -> None:
    """Race several conditional writes. Raises `ProbeFailed` if more than one succeeds or none is applied."""
    start, hasty = threading.Barrier(_AT_ONCE, timeout=_START), objects.hasty()
    datas = [f"{etag} {number}".encode() for number in range(_AT_ONCE)]

    def write(data: bytes) -> bool:
        with suppress(threading.BrokenBarrierError):
            start.wait()
        try:
            return _accepted(hasty, key, data, etag)
        except Failed as failed:
            if failed.busy:
                return False
            raise

    writes = wait([in_thread(write, data) for data in datas]).done
    winners = sum(future.result() for future in writes)
    if winners > 1:
        raise Unfit(_TWO_STEPS)
    if winners == 0:  # all were throttled, or the client retried the winning write and reported its conflict
        _accepted(objects, key, datas[0], etag)
    found = objects.get(key)
    if found is None or found.data not in datas:
        raise Unfit(_NOT_READ)


@contextmanager
def _trial(objects: Objects, prefix: str) -> Iterator[str]:
    key = probe_key(prefix)
    try:
        yield key
    finally:
        objects.discard(key)
