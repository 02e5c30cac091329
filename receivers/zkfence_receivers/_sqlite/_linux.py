"""What Linux tells of a database file: which file system it is on, and which process has the write lock."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

MOUNTS: Final = Path("/proc/self/mountinfo")
LOCKS: Final = Path("/proc/locks")

# WAL needs memory that all users of the file share, and locks that all of them see: one machine.
_SHARED_BY_MACHINES: Final = frozenset(
    {
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "fuse.ceph",
        "fuse.glusterfs",
        "fuse.juicefs",
        "fuse.s3fs",
        "fuse.sshfs",
        "gfs2",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "ocfs2",
        "smb3",
        "smbfs",
        "vboxsf",
        "virtiofs",
    }
)
_WRITE_LOCK: Final = 120  # its byte in the -shm file, part of SQLite's file format


def objection(path: str, mounts: str | None = None) -> str | None:
    """Why ``path`` (real and absolute) is no place for a database; ``None`` where nothing speaks against it, or where
    nothing can be found out.

    ``mounts``: in the form of Linux's ``/proc/self/mountinfo``, which is read without it.
    """
    if mounts is None:
        try:
            mounts = MOUNTS.read_text(errors="surrogateescape")
        except OSError:  # not Linux
            return None
    kind, options = _mount_of(path, mounts)
    if kind in _SHARED_BY_MACHINES:
        return f"it is on a file system of type {kind}, which other machines may access concurrently"
    if kind == "overlay" and "volatile" in options:
        return "it is on an overlay file system mounted with the volatile option, which never syncs to disk"
    return None


def kind_of(path: str) -> str | None:
    """The kind of file system that ``path`` (real and absolute) is on; ``None`` where that cannot be found out."""
    try:
        return _mount_of(path, MOUNTS.read_text(errors="surrogateescape"))[0] or None
    except OSError:  # not Linux
        return None


def holder_of(path: str) -> int | None:
    """The id of the process that has the database's write lock; ``None`` where nobody has it, or where it cannot be
    found out (not Linux, another container).

    The lock is looked up and not asked for: to open the file and close it would drop this process's own locks.
    """
    try:
        status = os.stat(f"{path}-shm")  # noqa: PTH116
        lines = LOCKS.read_text().splitlines()
    except OSError:
        return None
    file = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    for line in lines:
        # "1: POSIX  ADVISORY  WRITE pid major:minor:inode start end"; those who wait have a "->" in it.
        fields = line.split()
        if len(fields) == 8 and fields[3] == "WRITE" and fields[5] == file and fields[7].isdigit():
            first, last, pid = int(fields[6]), int(fields[7]), int(fields[4])
            if first <= _WRITE_LOCK <= last:
                return pid if pid > 0 else None
    return None


def _mount_of(path: str, mounts: str) -> tuple[str, list[str]]:
    """Kind and options of the mount that ``path`` is on: the longest one that it is in, of two at one place the later
    one, which hides the other."""
    best, kind, options = "", "", list[str]()
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        if not after:
            continue
        place = _unescaped(before.split()[4])
        if len(place) >= len(best) and (path == place or path.startswith(place.rstrip("/") + "/")):
            best, (kind, _, super_options) = place, after.split(" ", 2)
            options = super_options.split(",")
    return kind, options


def _unescaped(text: str) -> str:
    """A blank is ``\\040`` there."""
    raw = os.fsencode(text)
    for code in (b"040", b"011", b"012", b"134"):
        raw = raw.replace(b"\\" + code, bytes([int(code, 8)]))
    return os.fsdecode(raw)
