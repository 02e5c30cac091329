"""Read-only file receivers modify nothing and see the same state as a writer."""

import os
import shutil
from pathlib import Path

import pytest

from zkfence_receivers import FileReceiver, StoreBusy, StoreFailed, Unfenced, UnsafeStore
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.conformance import Grant


@pytest.fixture
def writer(root, keeping):
    with FileReceiver(root, _xattrs=keeping is Keeping.XATTR) as store:
        yield store


def listing(root: Path) -> dict[Path, int]:
    return {path: path.lstat().st_ctime_ns for path in root.rglob("*")}


def view(store: FileReceiver) -> list[object]:
    seen = [(store.mark(name), store.size(name)) for name in ("file", "dataset", "folder")]
    for name, file in (("file", ""), ("dataset", "part")):
        snapshot = store.snapshot(name)
        if snapshot is not None:
            with snapshot.open(file=file) as opened:
                seen.append((name, snapshot.token, opened.read()))
    return seen


@pytest.mark.slow
def test_reader_sees_recovered_state_after_any_crash(writer, root, monkeypatch):
    images = []

    def crashing_before(call):
        def copy_and_call(*arguments, **options):
            images.append(shutil.copytree(root, root.with_name(f"crash-{len(images)}"), symlinks=True))
            return call(*arguments, **options)

        return copy_and_call

    with monkeypatch.context() as patch:
        for name in ("rename", "unlink"):
            patch.setattr(os, name, crashing_before(getattr(os, name)))
        for token in (1, 2):
            file = writer.claim("file", Grant(token))
            file.write(b"x" * token)
            with writer.claim_dataset("dataset", Grant(token)).stage() as stage:
                Path(stage.path, "part").write_text("x" * token)
            with writer.claim_folder("folder", Grant(token)).batch() as batch:
                batch.write("kept", b"x" * token)
                batch.write(f"only-{token}", b"x" * 10 * token)
                batch.delete("only-1" if token == 2 else "nothing")
        file.delete()
    assert len(images) > 20
    for image in images:
        before = listing(image)
        seen = view(FileReceiver(image, read_only=True))
        assert listing(image) == before
        with FileReceiver(image) as recovering:
            assert seen == view(recovering), image.name


def test_reader_can_start_before_first_writer(root):
    with FileReceiver(root, read_only=True) as reader:
        assert view(reader) == [(None, None)] * 3
        root.mkdir()
        assert view(reader) == [(None, None)] * 3
        assert not any(root.iterdir())
        (root / "foreign").touch()
        with pytest.raises(Unfenced):
            reader.snapshot("foreign")
        with FileReceiver(root) as writer:
            writer.claim("file", Grant(1)).write(b"data")
        assert view(reader)[-1] == ("file", 1, "data")
    with pytest.raises(StoreFailed, match="closed"):
        reader.mark("file")


def test_snapshot_survives_overwrite_and_receiver_close(writer, root):
    file = writer.claim("file", Grant(1))
    file.write(b"old")
    with FileReceiver(root, read_only=True) as reader:
        snapshot = reader.snapshot("file")
    file.write(b"new")
    with snapshot.open() as first, snapshot.open() as second:
        assert (first.read(), second.read()) == ("old", "old")


def test_reader_honors_lock_but_needs_no_lock_file(writer, root):
    writer.claim("file", Grant(1)).write(b"data")
    reader = FileReceiver(root, read_only=True, lock_timeout=0)
    with writer._locks.hold("file.lock", "file"), pytest.raises(StoreBusy):
        reader.snapshot("file")
    (root / ".zkfence" / "file.lock").unlink()
    assert reader.size("file") == 4


def test_reader_rejects_all_changes(writer, root):
    writer.claim("file", Grant(2))
    reader, before = FileReceiver(root, read_only=True), listing(root)
    for change in (
        lambda: reader.claim("file", Grant(3)),
        lambda: reader.claim_folder("folder", Grant(3)),
        lambda: reader.claim_dataset("dataset", Grant(3)),
        lambda: reader.reset_mark("file", expect=2, to=1, reason="test"),
        lambda: reader.sweep("file"),
    ):
        with pytest.raises(UnsafeStore, match="read-only"):
            change()
    assert listing(root) == before
