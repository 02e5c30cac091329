"""Objects: what the receivers use of an object store, whoever sends the requests."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Self, TypeVar

from .._versions._manifest import Entry
from ._backoff import Backoff
from ._errors import Failed, Kind

T = TypeVar("T")

PART: Final = 16 * 2**20
MAX_PARTS: Final = 10_000  # on S3, R2 and Google

_log: Final = logging.getLogger("zkfence")


@dataclass(frozen=True, slots=True)
class Found:
    """An object's bytes, and the ETag that belongs to them (on Google Cloud Storage, the generation)."""

    data: bytes
    etag: str
    size: int  # of the whole object


class Upload(ABC):
    """A multipart upload. Its methods raise `Failed`."""

    part_size: int
    """Of the next part."""

    max_parts = MAX_PARTS

    @abstractmethod
    def add(self, part: bytes) -> None:
        """Start sending the next part. Blocks while too many are in flight."""

    @abstractmethod
    def complete(self) -> None: ...

    @abstractmethod
    def abort(self) -> None:
        """Release the parts. The object may exist afterwards."""


class Objects(ABC):
    """The objects of one bucket, for one request. Every method raises `Failed`, and nothing else.

    A store that says that it is asked too often is asked again until ``backoff`` is over; everything else is for the
    client to repeat, as the user has told it.
    """

    raises: ClassVar[tuple[type[Exception], ...]]
    """What the client's calls raise."""

    no_etag: str
    """In the form of an ETag, and no object has it."""

    keeps_directory_markers = False
    """Whether the client lists objects whose keys end in a slash, but cannot delete them."""

    def __init__(self, backoff: Backoff) -> None:
        self.backoff = backoff
        self._answers = True

    @abstractmethod
    def hasty(self) -> Self:
        """The same, for who does not ask a busy store again."""

    @abstractmethod
    def get(self, key: str, part: range | None = None) -> Found | None:
        """The object, ``None`` where there is none."""

    @abstractmethod
    def replace(self, key: str, data: bytes, etag: str | None) -> None:
        """Write the object if it still has ``etag``; ``None``: if there is none."""

    @abstractmethod
    def copy(self, source: str, key: str) -> None:
        """Copy the object ``source`` as it is."""

    @abstractmethod
    def size(self, key: str) -> int | None:
        """How many bytes an object has, ``None`` where there is none."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete an object that may be there."""

    @abstractmethod
    def any(self, prefix: str) -> bool:
        """Whether some object's key begins with ``prefix``, which ends with a slash."""

    @abstractmethod
    def has(self, key: str) -> bool:
        """Whether there is the object, also for a key that cannot be asked for (``..``)."""

    @abstractmethod
    def entries(self, prefix: str) -> Iterator[tuple[str, Entry]]:
        """The objects under ``prefix``, which ends with a slash, in any order. Pages are fetched on demand."""

    @abstractmethod
    def children(self, prefix: str) -> list[str]:
        """The names of the objects and directories directly under ``prefix``."""

    @abstractmethod
    def url(self, key: str) -> str:
        """The address that other tools use."""

    @abstractmethod
    def upload(self, key: str, part_size: int, *, may_grow: bool) -> Upload:
        """Start writing a large body. ``may_grow``: its size is unknown, so later parts may have to be larger."""

    @abstractmethod
    def _delete_batch(self, keys: list[str]) -> list[str]:
        """Returns the keys that were not deleted."""

    def uploads(self, prefix: str) -> list[tuple[str, str]]:
        """Key and id of each unfinished multipart upload, if the client can list them."""
        return []

    def abort_upload(self, key: str, upload: str) -> None:
        """Abort one of `uploads`."""
        raise NotImplementedError

    def delete_batches(self, keys: list[str]) -> Iterator[str]:
        """Yields the keys that still need a `delete`, which also reports why a batch failed."""
        for start in range(0, len(keys), 1000):
            left = keys[start : start + 1000]
            with suppress(Failed):  # not every store has batches
                left = self._delete_batch(left) if len(left) > 1 else left
            yield from left

    @abstractmethod
    def _create_body(self, key: str, data: bytes) -> None:
        """Write a body, with the user's options, if there is no such object."""

    @abstractmethod
    def _failed(self, error: Exception, *, repeated: bool) -> Failed:
        """What an error of the client's says."""

    def put_body(self, key: str, data: bytes) -> None:
        """Write a body."""
        try:
            # Nobody else writes this key, but a bucket's policy may want a condition.
            self._create_body(key, data)
        except Failed as failed:
            if failed.kind is not Kind.CONDITION or self.size(key) != len(data):
                raise  # otherwise an earlier copy of this very request was carried out

    def discard(self, key: str) -> None:
        """Delete an object that nobody will look for; what is left is litter, no harm. So who has just waited in vain
        for the store does not wait for this too."""
        if self._answers:
            try:
                self.delete(key)
            except Failed as failed:
                _log.warning("could not delete the unused object %r: %s", key, failed)

    def _find(self, call: Callable[..., T], *positional: Any, **named: Any) -> T | None:
        """`_ask`, and ``None`` where there is no such object."""
        try:
            return self._ask(call, *positional, **named)
        except Failed as failed:
            if failed.kind is Kind.MISSING:
                return None
            raise

    def _ask(self, call: Callable[..., T], *positional: Any, **named: Any) -> T:
        repeated = False
        while True:
            try:
                answer = call(*positional, **named)
            except self.raises as error:
                failed = self._failed(error, repeated=repeated)
                self._answers = failed.answered
                if not failed.busy or self.backoff.is_over:
                    raise failed from error
            else:
                self._answers = True
                return answer
            repeated = True
            self.backoff.pause()
