"""`zkfence receiver recover`, on a file store that was copied without its extended attributes."""

import errno
import json
import os
import shutil
import struct
from pathlib import Path
from types import SimpleNamespace

import pytest

import zkfence
from zkfence_receivers import FileReceiver, StaleToken, Unfenced, UnsafeStore
from zkfence_receivers._files._xattr_files import XattrFiles

from .tools.receiver_command import run

LONG = "é" * 100  # its file name ends in a hash
VALUES = ("report", "team/7.csv", LONG)


@pytest.fixture
def copy(tmp_path, zkfence_ensemble, zkfence_namespace):
    """The copy, with a reader that the last write has outdated, and a request that the last holder has superseded."""
    with (
        zkfence.connect(zkfence_ensemble.hosts, namespace=zkfence_namespace, session_timeout=30) as zk,
        FileReceiver(tmp_path / "original", file_mode=0o644) as store,
    ):
        if store.keeping != "xattr":
            pytest.skip("the directory for temporary files has no extended attributes")
        with zkfence.FencedReadLock(zk, "job") as grant:
            reader = grant.delegate()
        with zkfence.FencedLock(zk, "job") as grant:
            handles = [store.claim(name, grant) for name in VALUES]
            superseded = grant.stamp("report")
            for handle in handles:
                handle.write(b"last")
            store.claim("deleted", grant).delete()
            store.claim_folder("folder", grant).write("a", b"in a folder")
            with store.claim_dataset("sales", grant).stage() as stage:
                Path(stage.path, "part-0").write_bytes(b"rows")
        with zkfence.FencedSemaphore(zk, "shards", permits=2) as grant:
            store.claim("shard", grant).write(b"last")
        root = shutil.copytree(tmp_path / "original", tmp_path / "copy", symlinks=True)
        for path in root.rglob("*"):
            if path.is_file() and "user.zkfence" in os.listxattr(path):
                os.removexattr(path, "user.zkfence")

        def recover(*flags, namespace=zkfence_namespace, answer="y\n"):
            place = ("--zk", zkfence_ensemble.hosts, "--namespace", namespace, "--session-timeout", "30s")
            return run("recover", str(root), *place, *flags, answer=answer)

        yield SimpleNamespace(root=root, zk=zk, reader=reader, superseded=superseded, recover=recover)


def test_recovery_keeps_all_data_and_rejects_saved_stamps(copy):
    assert copy.recover(answer="n\n").status == 1
    with pytest.raises(UnsafeStore, match=f"zkfence receiver recover {copy.root} "):
        FileReceiver(copy.root)
    (copy.root / "stray").write_bytes(b"never had a mark")

    done = copy.recover("--yes", "--json")

    assert done.status == 0, done.stderr
    assert sorted(json.loads(done.stdout)["adopted"]) == sorted([*VALUES, "shard"])
    assert (copy.root / "report").stat().st_mode & 0o777 == 0o644
    with FileReceiver(copy.root) as store:
        with pytest.raises(StaleToken):
            store.apply_stamped("report", b"replayed", copy.superseded)
        for name in ("report", "folder"):
            with pytest.raises(StaleToken):
                (store.claim_folder if name == "folder" else store.claim)(name, copy.reader)
        with zkfence.FencedLock(copy.zk, "job") as grant:
            assert [store.claim(name, grant).read() for name in (*VALUES, "deleted")] == [b"last"] * 3 + [None]
            assert store.claim_folder("folder", grant).read("a") == b"in a folder"
            with pytest.raises(Unfenced):
                store.claim("stray", grant)
        assert Path(store.snapshot("sales").path, "part-0").read_bytes() == b"rows"
    assert "files adopted: 0" in copy.recover().stdout


def test_interrupted_recovery_admits_nothing_and_can_be_repeated(copy, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(XattrFiles, "_put_data", interrupt)  # after the first mark was raised
        assert copy.recover().status != 0
    with FileReceiver(copy.root) as store, pytest.raises(Unfenced):
        store.apply_stamped("report", b"replayed", copy.superseded)
    assert "receiver recover" in run("adopt", str(copy.root), "report", "--lock", f"{'0' * 32}/job", "--yes").stderr

    assert "files adopted: 4" in copy.recover().stdout


def test_recovery_interrupted_after_adoption_keeps_permissions(copy, monkeypatch):
    def adopt_and_interrupt(*arguments, adopt=FileReceiver.adopt):
        adopt(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(FileReceiver, "adopt", adopt_and_interrupt)
        assert copy.recover().status != 0

    assert "files adopted: 3" in copy.recover().stdout
    assert {path.stat().st_mode & 0o777 for path in copy.root.iterdir() if path.is_file()} == {0o644}


def acl_for_one_user(user):
    """Return an ACL that lets this user, but not the file's group, read."""
    entries = (1, 6, -1), (2, 4, user), (4, 0, -1), (16, 4, -1), (32, 0, -1)  # owner, user, group, mask, others
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def access_of(path):
    acls = [os.getxattr(path, name) for name in os.listxattr(path) if name.startswith("system.")]
    return path.stat().st_mode, path.stat().st_gid, acls


def test_recovery_admits_the_same_readers(copy):
    with_acl, plain = copy.root / "report", copy.root / "shard"
    os.setxattr(with_acl, "system.posix_acl_access", acl_for_one_user(2001))
    plain.chmod(0o640)
    os.setxattr(copy.root, "system.posix_acl_default", acl_for_one_user(2002))
    os.setxattr(copy.root / ".zkfence", "system.posix_acl_default", acl_for_one_user(2002))
    if os.geteuid() == 0:
        for path in with_acl, plain:
            os.chown(path, -1, 2003)
    before = access_of(with_acl), access_of(plain)
    assert copy.recover().status == 0
    assert (access_of(with_acl), access_of(plain)) == before


def test_recovery_changes_nothing_on_file_system_without_extended_attributes(copy, monkeypatch):
    def unsupported(*_, **__):
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    def contents():
        return {path: path.read_bytes() for path in copy.root.rglob("*") if path.is_file()}

    before = contents()
    monkeypatch.setattr(os, "setxattr", unsupported)

    done = copy.recover()

    assert done.status != 0
    assert "on a file system with extended attributes" in " ".join(done.stderr.split())
    assert contents() == before


def test_recovery_reports_wrong_namespace_without_creating_it(copy, zkfence_namespace):
    done = copy.recover(namespace=f"{zkfence_namespace}-typo")

    assert (done.status, done.stderr.count("another namespace")) == (1, 4)
    assert not copy.zk.exists(f"{zkfence_namespace}-typo")


def test_recovery_continues_after_dataset_whose_link_was_copied_as_directory(copy):
    (copy.root / "sales").unlink()
    (copy.root / "sales").mkdir()

    done = copy.recover()

    assert (done.status, "Move it away" in done.stderr, "files adopted: 4" in done.stdout) == (1, True, True)
    (copy.root / "sales").rmdir()
    assert copy.recover().status == 0
    assert (copy.root / "sales" / "part-0").read_bytes() == b"rows"
