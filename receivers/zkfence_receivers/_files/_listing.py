"""Lists a store's resources, without taking their locks.

Reading a directory can miss an entry that is replaced meanwhile, as a mark file is by every claim. tmpfs and Btrfs do
miss them. A lock file is created before the first mark and is never replaced, so the listing goes by lock files. An
earlier pass finds the marks that have none, as after a partial restore. If such a resource is used during that pass,
the second pass finds its new lock file.
"""

import os
from collections.abc import Iterator
from functools import partial

from .._listing import Listed
from ..words import Mark, MarkCorrupt, encode_component
from ._errors import UnsafeEntry, translated
from ._recovery import state_of
from ._root import Keeping, Root
from ._state import ResourceState
from ._versions import resource_at


def list_resources(root: Root, prefix: str) -> Iterator[Listed]:
    with translated(""):
        root.check_location("")
        for stem in _stems(root, ".mark", prefix):
            if root.meta.status(f"{stem}.lock") is None:
                yield _listed(root, stem)
        for stem in _stems(root, ".lock", prefix):
            if root.meta.status(f"{stem}.mark") is not None or _has_mark_in_data_file(root, stem):
                yield _listed(root, stem)
        root.check_location("")  # a directory that was removed meanwhile appears to have no more entries


def checked_mark(files: ResourceState) -> Mark | None:
    """Return the resource's mark. Raises `MarkCorrupt` if only its token has survived."""
    token = files.orphaned_at
    if token is not None:
        raise MarkCorrupt(
            files.resource,
            f"the mark file in .zkfence is missing; the data file records only its token, {token.dotted}",
            "Restore the mark file, or call adopt() with any newer token",
        )
    return files.mark


def _stems(root: Root, suffix: str, prefix: str) -> Iterator[str]:
    """Yield the encoded names that have a file with ``suffix``, and can belong to a resource with ``prefix``."""
    start = encode_component(prefix)
    with os.scandir(root.meta.path) as entries:
        for entry in entries:
            if entry.name.endswith(suffix) and not entry.name.startswith(("+", ".")):
                stem = entry.name.removesuffix(suffix)
                kept, is_hashed, _ = stem.partition("+")
                if stem.startswith(start) or (is_hashed and start.startswith(kept)):
                    yield stem


def _listed(root: Root, stem: str) -> Listed:
    resource = resource_at(root, stem)
    return Listed(resource, partial(_read_mark, root, resource))


def _read_mark(root: Root, resource: str) -> Mark | None:
    with translated(resource):
        return checked_mark(state_of(root, resource))


def _has_mark_in_data_file(root: Root, stem: str) -> bool:
    """Return whether a resource has lost its mark file. A rejected first request leaves only a lock file, too."""
    try:
        found = root.data.find_attribute(stem) if root.keeping is Keeping.XATTR else None
    except UnsafeEntry:  # a directory, whose files have no marks
        return False
    return found is not None and found.content is not None
