"""The part of the health check that is particular to file stores."""

import os
from pathlib import Path

from .._health import RESOURCE, StoreReport
from .._mounts import mounted_in
from ._root import META, Keeping, Root


def is_new(directory: Path) -> bool:
    """Return whether the directory exists, but has never been opened by a receiver."""
    return directory.is_dir() and not os.path.lexists(directory / META)


def describe(root: Root, report: StoreReport) -> None:
    """Describe the directory ``report.where``. If that is not a store yet, ``root`` is a temporary one inside it."""
    folder = os.path.realpath(report.where)
    records = "in extended attributes" if root.keeping is Keeping.XATTR else "in sidecar files (more fsync calls)"
    report.facts = {"folder": folder} | report.facts | {"records": records}
    if mounted := sorted(mounted_in(folder)):
        report.warnings.append(f"these entries are mount points and cannot be resources: {', '.join(mounted)}")


def has_no_marks(root: Root) -> bool:
    with os.scandir(root.meta.path) as entries:
        return all(each.name.startswith(("+", RESOURCE)) or not each.name.endswith(".mark") for each in entries)
