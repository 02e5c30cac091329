"""A file store on a Kubernetes volume with fsGroup."""

import os
import stat
from pathlib import Path

import pytest

from zkfence_receivers import FileReceiver, StaleToken
from zkfence_receivers.conformance import Grant


def apply_fs_group(volume: Path) -> None:
    for path in (*volume.rglob("*"), volume):
        os.lchown(path, -1, 2000 if os.geteuid() == 0 else os.getegid())
        if not path.is_symlink():
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


@pytest.mark.parametrize(("file_mode", "private_mode"), [(0o600, 0o700), (0o640, 0o710)])
def test_new_pod_removes_group_write_permission_without_breaking_old_pod(root, file_mode, private_mode):
    with FileReceiver(root, file_mode=file_mode) as old:
        report = old.claim("report", Grant(1))
        report.write(b"one")
        old.claim_folder("folder", Grant(1)).write("a", b"one")
        with old.claim_dataset("dataset", Grant(1)).stage() as stage:
            Path(stage.path, "part").write_text("one")
        (root / "unrelated").touch()
        (root / ".zkfence" / "link").symlink_to(root / "unrelated")
        apply_fs_group(root)
        assert report.read() == b"one"
        with FileReceiver(root, file_mode=file_mode) as new:
            writable = [path.name for path in root.rglob("*") if path.stat().st_mode & stat.S_IWGRP]
            assert sorted(writable) == ["link", "unrelated"]
            assert (root / ".zkfence").stat().st_mode & 0o777 == private_mode
            assert new.snapshot("dataset").size == 3
            report.write(b"two")
            assert new.claim("report", Grant(2)).read() == b"two"
            with pytest.raises(StaleToken):
                report.write(b"late")
