"""Loading a resource's state, and completing or rolling back changes that a crash interrupted."""

import stat
from typing import Final

from ._dataset_files import DatasetFiles
from ._errors import OtherForm, UnsafeEntry
from ._folder_files import FolderFiles
from ._lock import HeldLock
from ._names import FileNames
from ._root import Keeping, Root
from ._sidecar_files import SidecarFiles
from ._state import ResourceFiles, ResourceState
from ._xattr_files import XattrFiles

FILES: Final[dict[Keeping, type[ResourceFiles]]] = {Keeping.XATTR: XattrFiles, Keeping.SIDECAR: SidecarFiles}


def current_state[K: ResourceState](lock: HeldLock[ResourceState], kind: type[K], root: Root, resource: str) -> K:
    """Return the cached state if it is still valid. Otherwise reload it and recover from any interrupted change."""
    root.check_location(resource)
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


def state_of(root: Root, resource: str) -> ResourceState:
    """Read the state of a resource of any kind, without recovery."""
    return kind_of(root, resource)(root, resource)


def kind_of(root: Root, resource: str) -> type[ResourceState]:
    """Return the state class for the resource's type. An unmarked directory is a folder, and the default is a file."""
    file = FILES[root.keeping]
    try:
        file(root, resource)
    except OtherForm:
        try:
            FolderFiles(root, resource)
        except OtherForm:
            return DatasetFiles
        return FolderFiles
    except UnsafeEntry:
        names = FileNames.of(resource)
        status = root.data.status(names.data)
        if status is not None and stat.S_ISDIR(status.st_mode) and not root.meta.has(names.mark):
            return FolderFiles
        raise
    return file
