"""Backs up, restores and moves a file store that begins as a mount point: ``mount_point HOSTS``.

Run it under ``unshare --mount`` in an empty directory.
"""

import sys
from pathlib import Path

import pytest

import zkfence
from tests.receivers.files.tools.file_systems import ext4, mount
from zkfence_receivers import FileReceiver, UnsafeStore

from .bad_backups import must_fail
from .procedures import Operator, code_blocks
from .reports import Reports

(remedy,) = code_blocks("move-files.md", "A store that is a mount point")
(back_up,) = code_blocks("backup-files.md", "Backing up files")
_, restore, check = code_blocks("backup-files.md", "Restoring files")
top = Path.cwd()
volume, store = top / "reports", top / "reports/reports"
volume.mkdir()
mount("--bind", str(ext4(top)), str(volume))
with zkfence.connect(sys.argv[1], session_timeout=30) as zk:
    reports = Reports(zk)
    reports.write(str(volume), jobs=2)
    run = Operator({"/srv": str(top)}).run
    assert "busy" in run(must_fail("mv /srv/reports /srv/kept"))
    run("chown 65534:4242 /srv/reports && chmod 2750 /srv/reports")

    run(remedy)
    run(must_fail(remedy))

    assert run(f"stat -c '%u:%g %a' {store}") == "65534:4242 2750"
    assert run("stat -c %u /srv/reports/.zkfence") == "65534"  # or the worker's error would be about the owner
    assert (volume / "lost+found").is_dir()
    run("chown -R root /srv/reports")  # the drill's worker runs as root
    with pytest.raises(UnsafeStore, match="This store has moved"):
        FileReceiver(volume)
    for command in (check, "zkfence get report-7 --store /srv/reports"):
        assert "This store has moved" in run(command, status=1)
    reports.audit(str(store), reports.acknowledged)

    run = Operator({"/srv": str(volume), "/backup": str(top), "/mnt/new": f"{top}/new"}).run
    for block in (back_up, "mv /srv/reports /srv/kept", restore, check):
        run(block)
    reports.audit(str(store), reports.acknowledged)
    for block in ("mkdir /mnt/new", *code_blocks("move-files.md", "Steps")):
        run(block)
    reports.audit(f"{top}/new/reports", reports.acknowledged)
