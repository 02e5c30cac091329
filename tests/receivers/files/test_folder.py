"""Folder resources of FileReceiver: several files that share one mark and are changed atomically."""

import os
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from zkfence_receivers import (
    FileReceiver,
    InvalidName,
    MarkCorrupt,
    OutcomeUnknown,
    OutOfOrder,
    ReadOnlyStamp,
    ReceiverError,
    Refused,
    StaleToken,
    StoreFailed,
    Token,
    Unfenced,
    UnsafeStore,
)
from zkfence_receivers._files._folder import Folder
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.conformance import stamp
from zkfence_receivers.words import Mode

WARM = ["kill-warm", "fail-warm"]
STEPS = Path(__file__).with_name("tools") / "folder_steps.py"
VICTIM = b"the victim's content"


@pytest.fixture
def store(root: Path, keeping: Keeping) -> Iterator[FileReceiver]:
    with FileReceiver(root, lock_timeout=5, _xattrs=keeping is Keeping.XATTR) as receiver:
        yield receiver


@pytest.fixture
def victim(tmp_path: Path) -> Path:
    path = tmp_path / "victim"
    path.write_bytes(VICTIM)
    return path


def apply_batch(job: Folder, changes: dict[str, Any], error: Exception | None = None) -> None:
    """Apply the changes in one batch. If ``error`` is given, raise it before the batch commits."""
    with job.batch() as files:
        for name, content in changes.items():
            if content is None:
                files.delete(name)
            else:
                files.write(name, content)
        if error is not None:
            raise error


def test_read_write_list_and_delete(store: FileReceiver, root: Path) -> None:
    job = store.claim_folder("jobs/7", stamp(7))
    assert (job.names(), job.read("a.csv"), job.delete("a.csv")) == ([], None, False)
    job.write("b.csv", b"b")
    job.write("a.csv", bytearray(b"a"))
    assert (job.names(), job.read("a.csv"), job.read("b.csv")) == (["a.csv", "b.csv"], b"a", b"b")
    assert sorted(path.name for path in (root / "jobs%2F7").iterdir()) == ["a.csv", "b.csv"]
    assert job.delete("a.csv") is True
    assert job.names() == ["b.csv"]
    mark = store.mark("jobs/7")
    assert mark is not None
    assert (mark.token, mark.written, mark.op) == (7, 7, 5)


def test_folder_handle_keeps_receiver_alive(root: Path) -> None:
    with FileReceiver(root).claim_folder("job", stamp(7)).batch() as files:
        files.write("a.csv", b"a")
    job = FileReceiver(root).adopt_folder("job", stamp(8))
    assert job.read("a.csv") == b"a"


def test_folder_size_is_sum_of_file_sizes(store: FileReceiver) -> None:
    job = store.claim_folder("jobs/7", stamp(7))
    assert store.size("jobs/7") is None
    apply_batch(job, {"a.csv": b"12345", "b.csv": b"123"})
    assert store.size("jobs/7") == 8


def test_batch_is_one_atomic_request(store: FileReceiver) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("c", b"old")
    with job.batch() as files:
        files.write("a", b"overwritten in the same batch")
        files.write("a", b"a")
        files.write("b", b"b")
        files.delete("c")
        assert job.names() == ["c"]  # the batch has not been sent yet
    assert {name: job.read(name) for name in job.names()} == {"a": b"a", "b": b"b"}
    mark = store.mark("job")
    assert mark is not None
    assert mark.op == 3


def test_exception_discards_batch(store: FileReceiver) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"old")
    mark = store.mark("job")
    with pytest.raises(ZeroDivisionError):
        apply_batch(job, {"a": b"new", "b": None}, ZeroDivisionError())
    with pytest.raises(TypeError):
        apply_batch(job, {"a": b"new", "b": "text"})
    with job.batch():
        pass
    assert (job.names(), job.read("a"), store.mark("job")) == (["a"], b"old", mark)


def test_batch_must_be_used_as_context_manager_exactly_once(store: FileReceiver) -> None:
    job = store.claim_folder("job", stamp(7))
    batch = job.batch()
    with pytest.raises(RuntimeError):
        batch.write("a", b"x")
    with batch:
        batch.write("a", b"x")
        with pytest.raises(RuntimeError), batch:
            pass
    assert job.read("a") == b"x"


def test_stale_holder_is_rejected(store: FileReceiver) -> None:
    old = store.claim_folder("job", stamp(7))
    old.write("a", b"old")
    new = store.claim_folder("job", stamp(8))
    assert new.read("a") == b"old"
    with pytest.raises(StaleToken):
        apply_batch(old, {"a": b"late", "b": b"late"})
    with pytest.raises(StaleToken):
        old.delete("a")
    new.write("b", b"new")
    for refused in (old.names, lambda: old.read("a")):
        with pytest.raises(StaleToken):
            refused()
    assert (new.names(), new.read("a")) == (["a", "b"], b"old")
    with pytest.raises(ReadOnlyStamp):
        store.apply_stamped_files("job", {"a": b"x"}, stamp(9, mode=Mode.READ))


def test_duplicate_batch_is_applied_once(store: FileReceiver) -> None:
    store.claim_folder("job", stamp(7))
    first = stamp(7, 2)
    assert not store.apply_stamped_files("job", {"a": b"1", "b": b"2"}, first).duplicate
    assert store.apply_stamped_files("job", {"b": b"2", "a": b"1"}, first).duplicate
    with pytest.raises(OutOfOrder):
        store.apply_stamped_files("job", {"a": b"12", "b": b""}, first)
    gone = stamp(7, 3)
    assert store.apply_stamped_files("job", {"a": None, "c": None}, gone).existed
    again = store.apply_stamped_files("job", {"a": None, "c": None}, gone)
    assert (again.existed, again.duplicate) == (True, True)


NAMES = [
    "../x", "..", ".", ".x", ".zkfence", "/etc/x", "a/b", "a%2Fb", "x", "x.lock", "x.mark", "x.next", "X", "é", "é",
    "\0", "a\nb", "a b", "+store", "n" * 255, "N" * 255, "-rf", "~",
]  # fmt: skip
NAMES = list(dict.fromkeys(NAMES))


def test_names_map_to_distinct_files_inside_folder(store: FileReceiver, root: Path, tmp_path: Path) -> None:
    job = store.claim_folder("job", stamp(7))
    with job.batch() as files:
        for number, name in enumerate(NAMES):
            files.write(name, b"%d" % number)
    assert job.names() == sorted(NAMES)
    assert [job.read(name) for name in NAMES] == [b"%d" % number for number in range(len(NAMES))]
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
    assert {path.name for path in root.iterdir()} == {".zkfence", "job"}
    visible = list((root / "job").iterdir())
    assert len(visible) == len(NAMES)
    assert all(path.is_file() and not path.name.startswith(".") for path in visible)


@pytest.mark.parametrize("wrong", ["", "n" * 256, "\0" * 86, "\ud800", None, 7])
def test_invalid_file_name_is_rejected(store: FileReceiver, wrong: Any) -> None:
    job = store.claim_folder("job", stamp(7))
    mark = store.mark("job")
    for refused in (lambda: job.read(wrong), lambda: job.write(wrong, b"x"), lambda: job.delete(wrong)):
        with pytest.raises(InvalidName):
            refused()
    with pytest.raises(InvalidName):
        apply_batch(job, {"a": b"x", wrong: None})
    assert (store.mark("job"), job.names()) == (mark, [])


def test_file_and_folder_resources_cannot_be_mixed(store: FileReceiver) -> None:
    job, report = store.claim_folder("job", stamp(7)), store.claim("report", stamp(7))
    report.write(b"one")
    job.write("a", b"one")
    for refused in (
        lambda: store.claim("job", stamp(8)),
        lambda: store.adopt("job", stamp(8)),
        lambda: store.apply_stamped("job", b"x", stamp(8)),
        lambda: store.apply_stamped("job", None, stamp(8)),
    ):
        with pytest.raises(ReceiverError, match=r"'job' is a folder, not a file; use claim_folder\(\)") as caught:
            refused()
        assert not isinstance(caught.value, Refused | MarkCorrupt)
    for refused in (
        lambda: store.claim_folder("report", stamp(8)),
        lambda: store.adopt_folder("report", stamp(8)),
        lambda: store.apply_stamped_files("report", {"a": b"x"}, stamp(8)),
    ):
        with pytest.raises(ReceiverError, match=r"'report' is a file, not a folder; use claim\(\)"):
            refused()
    assert (job.read("a"), report.read()) == (b"one", b"one")
    job.write("a", b"two")
    report.write(b"two")


def test_existing_directory_requires_adoption(store: FileReceiver, root: Path) -> None:
    (root / "job").mkdir()
    (root / "job" / "a").write_bytes(b"before")
    for refused in (
        lambda: store.claim_folder("job", stamp(7)),
        lambda: store.apply_stamped_files("job", {"a": b"x"}, stamp(7)),
    ):
        with pytest.raises(Unfenced):
            refused()
    assert not (root / ".zkfence" / "job.mark").exists()
    job = store.adopt_folder("job", stamp(7))
    assert (job.names(), job.read("a")) == (["a"], b"before")
    job.write("a", b"after")
    assert job.read("a") == b"after"


def test_claim_folder_rejects_existing_file(store: FileReceiver, root: Path) -> None:
    (root / "job").write_bytes(b"before")
    with pytest.raises(UnsafeStore):
        store.claim_folder("job", stamp(7))
    assert (root / "job").read_bytes() == b"before"


def test_listing_skips_entries_not_created_by_receiver(store: FileReceiver, root: Path) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"x")
    for name in (".hidden", "with space", "100%"):
        (root / "job" / name).write_bytes(b"x")
    (root / "job" / "folder").mkdir()
    assert job.names() == ["a"]


@pytest.mark.parametrize("which", ["file", "folder", "next", "staged"])
def test_symlinks_are_rejected_and_target_is_unchanged(
    store: FileReceiver, root: Path, victim: Path, tmp_path: Path, which: str
) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"one")
    mark = store.mark("job")
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    place = {
        "file": root / "job" / "a",
        "folder": root / "job",
        "next": root / ".zkfence" / "job.next",
        "staged": root / ".zkfence" / "job.next" / "a",
    }[which]
    kept = place.rename(tmp_path / "kept") if place.exists() else None
    place.symlink_to(elsewhere if which in ("folder", "next") else victim)
    with pytest.raises(UnsafeStore):
        job.write("a", b"two")
    assert place.is_symlink()
    assert victim.read_bytes() == VICTIM
    assert list(elsewhere.iterdir()) == []
    place.unlink()
    if kept is not None:
        kept.rename(place)
    assert (store.mark("job"), job.read("a")) == (mark, b"one")
    job.write("a", b"two")
    assert job.read("a") == b"two"


def test_missing_directory_is_not_recreated(store: FileReceiver, root: Path) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"one")
    (root / "job").rename(root / "aside")
    with pytest.raises(UnsafeStore):
        job.write("b", b"two")
    (root / "aside").rename(root / "job")
    job.write("b", b"two")
    assert job.names() == ["a", "b"]


@pytest.mark.parametrize("change", ['"moves":["../x"]', '"removes":[7]', '"moves":7', '"reset":7', '"revision":0'])
def test_invalid_journal_is_not_replayed(store: FileReceiver, root: Path, change: str) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"one")
    sidecar = root / ".zkfence" / "job.mark"
    key = change.partition(":")[0]
    line, rest = sidecar.read_text().split("\n", 1)
    fields = [change if field.startswith(key) else field for field in line.strip("{}").split(",")]
    sidecar.write_text("{" + ",".join(fields) + "}\n" + rest)
    with pytest.raises(MarkCorrupt):
        job.read("a")
    assert (root / "job" / "a").read_bytes() == b"one"


def test_full_disk_changes_nothing(store: FileReceiver, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"one")
    mark, write = store.mark("job"), os.write

    def full(fd: int, content: bytes) -> int:
        if b"large" in bytes(content):
            write(fd, content[:1000])
            raise OSError(28, "No space left on device")
        return write(fd, content)

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        with pytest.raises(StoreFailed, match="No space left"):
            apply_batch(job, {"a": b"small", "b": b"large" * 10_000})
    assert (store.mark("job"), job.names(), job.read("a")) == (mark, ["a"], b"one")
    assert list((root / ".zkfence" / "job.next").iterdir()) == []


def test_files_are_rewritten_after_directory_fsync_failure(
    store: FileReceiver, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed fsync, a later one can succeed although the change was lost, so the files must be rewritten."""
    job = store.claim_folder("job", stamp(7))
    job.write("a", b"old")
    fsync, folder, inode = os.fsync, (root / "job").stat().st_ino, 0
    broken = True

    def failing(fd: int) -> None:
        if broken and os.fstat(fd).st_ino == folder:
            raise OSError(5, "Input/output error")
        fsync(fd)

    monkeypatch.setattr(os, "fsync", failing)
    changes = {"a": b"new", "b": b"new"}
    with pytest.raises(OutcomeUnknown) as unknown:
        apply_batch(job, changes)
    for refused in (job.names, lambda: store.mark("job"), lambda: store.claim_folder("job", stamp(8))):
        with pytest.raises(StoreFailed):
            refused()
    inode, broken = (root / "job" / "a").stat().st_ino, False
    assert store.apply_stamped_files("job", changes, unknown.value.stamp).duplicate
    assert (root / "job" / "a").stat().st_ino != inode
    assert {name: job.read(name) for name in job.names()} == changes


def test_next_change_removes_leftover_staged_files(store: FileReceiver, root: Path) -> None:
    job, staging = store.claim_folder("job", stamp(7)), root / ".zkfence" / "job.next"
    (staging / "large").write_bytes(b"half")
    job.write("a", b"one")
    assert (job.names(), list(staging.iterdir())) == (["a"], [])


def test_reset_lowers_folder_mark(store: FileReceiver) -> None:
    job = store.claim_folder("job", stamp(2**62))
    job.write("a", b"one")
    store.reset_mark("job", expect=Token(2**62), to=Token(7), reason="a forged token")
    assert store.claim_folder("job", stamp(8)).read("a") == b"one"
    with pytest.raises(StaleToken):
        store.apply_stamped_files("job", {"a": b"two"}, stamp(6))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "fail", *(pytest.param(how, marks=pytest.mark.long) for how in WARM)])
def test_change_is_atomic_if_interrupted_at_any_syscall(how: str) -> None:
    sweep = subprocess.run(
        [sys.executable, str(STEPS), how, Keeping.XATTR], capture_output=True, text=True, timeout=200, check=False
    )
    assert sweep.returncode == 0, sweep.stderr[-3000:]
    assert int(sweep.stdout) > 150


def test_changes_are_visible_across_receivers(root: Path, store: FileReceiver, keeping: Keeping) -> None:
    grant = stamp(7)
    job = store.claim_folder("job", grant)
    with FileReceiver(root, _xattrs=keeping is Keeping.XATTR) as other:
        for number in range(5):
            job.write("a", b"%d" % number)
            newer = other.claim_folder("job", stamp(8 + number))
            assert newer.read("a") == b"%d" % number
            newer.write("b", b"%d" % number)
            with pytest.raises(StaleToken):
                job.write("a", b"x")
            job = store.claim_folder("job", stamp(8 + number, 5))


def test_batch_does_not_copy_its_content_once_per_file(store):
    """Counts the allocated bytes, which unlike the time do not depend on the machine."""
    folder, pages = store.claim_folder("site", stamp(7)), {f"page-{n}": bytes([n]) * 100_000 for n in range(60)}
    allocated = before = 0

    def count(*_):
        nonlocal allocated, before
        current, peak = tracemalloc.get_traced_memory()
        allocated, before = allocated + peak - before, current
        tracemalloc.reset_peak()
        return count

    tracer = sys.gettrace()
    tracemalloc.start()
    sys.settrace(count)
    try:
        with folder.batch() as files:
            for name, content in pages.items():
                files.write(name, content)
    finally:
        sys.settrace(tracer)
        tracemalloc.stop()
    assert {name: folder.read(name) for name in folder.names()} == pages
    assert allocated < 20 * sum(map(len, pages.values()))
