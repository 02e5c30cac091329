"""Staged data: written to a private location without any lock, then published by one fenced request."""

from __future__ import annotations

import io
from abc import ABC, abstractmethod

from .words import StoreFailed


class Staged(ABC):
    """An uncommitted version of a resource. Its methods raise only `ReceiverError`."""

    digest: str = ""
    """Identifies the data by a hash or a unique name, so that a retried commit is recognized. Final after `seal`."""

    @abstractmethod
    def seal(self) -> None:
        """Make the data complete and durable."""

    @abstractmethod
    def discard(self) -> None:
        """Remove the data. Call this only if no request can still publish it."""

    def payload(self) -> bytes:
        """The payload of the write that commits it."""
        reference = Reference(self.digest.encode())
        reference.staged = self
        return reference


class Reference(bytes):
    """A payload that stands for staged data, so that a commit is numbered and judged like any other write."""

    staged: Staged


def staged_in(payload: bytes) -> Staged | None:
    return payload.staged if isinstance(payload, Reference) else None


class StagedStream(Staged):
    @abstractmethod
    def write(self, data: memoryview) -> None:
        """Append all of ``data``, which the caller reuses afterwards."""


class StagedDataset(Staged):
    path: str
    """The directory or URL that workers write to."""

    is_empty: bool
    """Set by `seal`."""


class BufferedStream(StagedStream):
    """For stores that take a value in a single request."""

    def __init__(self, resource: str, limit: int) -> None:
        self._resource = resource
        self._limit = limit
        self._buffer = io.BytesIO()

    def write(self, data: memoryview) -> None:
        check_size(self._resource, self._buffer.tell() + len(data), self._limit)
        self._buffer.write(data)

    def seal(self) -> None:
        pass

    def discard(self) -> None:
        self._buffer.close()

    def payload(self) -> bytes:
        return self._buffer.getvalue()


def check_size(resource: str, size: int, limit: int) -> None:
    if size > limit:
        raise StoreFailed(
            resource,
            f"{resource!r}: {size:,} bytes exceeds this store's limit of {limit:,}. Nothing was changed. Split the "
            "data, or use a file or object store",
        )
