"""What can go wrong with files, by what it says about the change that was under way."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ..words import ReceiverError, StoreFailed, UnsafeStore


class Misplaced(OSError):
    """Something that cannot be ours (a symbolic link, a folder, a device) is where a file of ours belongs."""


class InDoubt(Exception):
    """A change was made, but whether it would survive a crash of the machine is not known.

    An `OSError` means the opposite: the change did not happen.
    """


class OtherForm(ReceiverError):
    """A resource that is a folder was used as a file, or the other way round."""


@contextmanager
def after_commit() -> Iterator[None]:
    """For steps that follow the commit point: whatever fails there does not undo the change."""
    try:
        yield
    except OSError as error:
        raise InDoubt(str(error)) from error


FAILURES: Final = (OSError, InDoubt)


def translate(resource: str, error: OSError | InDoubt) -> ReceiverError:
    """What to raise from one of `FAILURES` where nothing was applied for certain."""
    if isinstance(error, Misplaced):
        return UnsafeStore(resource, f"{resource!r}: {error}. {_NOTHING}")
    if isinstance(error, PermissionError):
        return UnsafeStore(resource, f"{resource!r}: {error}. {_NOTHING}. {ONE_USER}")
    return StoreFailed(resource, f"{resource!r}: file system error ({error}). {_NOTHING}")


@contextmanager
def translated(resource: str) -> Iterator[None]:
    try:
        yield
    except FAILURES as error:
        raise translate(resource, error) from error


ONE_USER: Final = (
    "All processes that use a store must run as one user, because its files are private. If another user created it "
    "(such as root or a container's user), run as that user or change the directory's owner (chown -R)"
)
_NOTHING: Final = "The request was not applied"
