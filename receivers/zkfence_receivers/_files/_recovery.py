"""Recovery: what a request finds of a resource, once interrupted changes are finished or undone."""

from __future__ import annotations

import stat
from typing import TypeVar

from ._dataset_files import DatasetFiles
from ._errors import Misplaced, OtherForm
from ._folder_files import FolderFiles
from ._lock import HeldLock
from ._names import Names
from ._resource import ResourceFiles, ResourceState
from ._root import Root

K = TypeVar("K", bound=ResourceState)


def current_state(lock: HeldLock[ResourceState], kind: type[K], root: Root, resource: str) -> K:
    """Use the cached state if nobody else has changed the resource since. Otherwise read it again, and finish or undo
    a change that was interrupted."""
    root.check_place(resource)
    cached = lock.cached
    if isinstance(cached, kind) and cached.is_current():
        return cached
    files = kind(root, resource)
    if lock.durable_revision != files.revision or files.needs_recovery:
        lock.begin_change()
        files.recover()
        files = kind(root, resource)
        lock.end_change(files.revision, files)
    else:
        lock.cache(files)
    return files


def kind_of(root: Root, resource: str, file: type[ResourceFiles]) -> type[ResourceState]:
    """What the resource is; where nothing is known of it, what lies in its place, a ``file`` if there is nothing."""
    try:
        file(root, resource)
    except OtherForm:
        try:
            FolderFiles(root, resource)
        except OtherForm:
            return DatasetFiles
        return FolderFiles
    except Misplaced:
        names = Names.of(resource)
        status = root.data.status(names.data)
        if status is not None and stat.S_ISDIR(status.st_mode) and not root.ours.has(names.mark):
            return FolderFiles
        raise
    return file
