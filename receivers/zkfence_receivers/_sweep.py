"""Which versions of a resource may be removed. Files and object stores share this rule."""

from __future__ import annotations

import re
import secrets
from abc import ABC, abstractmethod
from typing import Final

from .words import Mark, Stamp, StoreFailed

VERSION: Final = re.compile(r"([0-9]{19})-[0-9]{16}-[0-9a-f]{16}", re.ASCII)


def new_version(stamp: Stamp) -> str:
    """A unique name that starts with the writer's token."""
    return f"{stamp.token:019d}-{stamp.op or 0:016d}-{secrets.token_hex(8)}"


def version_removed(resource: str, path: str) -> StoreFailed:
    return StoreFailed(
        resource,
        f"{resource!r}: the version at {path} was removed or modified. Open the resource again; if readers need more "
        "time, increase the writers' retention",
    )


class Versions(ABC):
    """The stored versions of one resource, for a single sweep. Its methods raise only `ReceiverError`."""

    is_truncated = False
    """Whether `names` stopped early."""

    @abstractmethod
    def names(self) -> list[str]:
        """All versions, staged or committed."""

    @abstractmethod
    def published(self) -> dict[str, float]:
        """Versions whose only commit has already happened, including all replaced ones, with the time of
        replacement."""

    @abstractmethod
    def current(self) -> tuple[Mark | None, str]:
        """The mark and the name of the current version, read atomically."""

    @abstractmethod
    def remove(self, names: list[str]) -> int:
        """Remove these versions, and return how many still existed."""

    def sweep(self, cutoff: float) -> int:
        """Remove abandoned versions, and those replaced before ``cutoff``.

        A version that is not current can never become current if its token is below the mark (marks only rise), or if
        it had been published *before* the current one was read. The times are read again *afterwards*, so that a
        version replaced in between is not mistaken for an abandoned one.
        """
        names = self.names()
        if not names:
            return 0
        published = self.published()
        mark, current = self.current()
        if mark is None:
            return 0
        dead = [name for name in names if name != current and (name in published or _is_stale(name, mark))]
        expired = [name for name in dead if published.get(name, cutoff) <= cutoff]
        if not expired:
            return 0
        published = self.published()
        return self.remove([name for name in expired if published.get(name, cutoff) <= cutoff])


def _is_stale(name: str, mark: Mark) -> bool:
    found = VERSION.match(name)
    return found is not None and int(found[1]) < mark.token
