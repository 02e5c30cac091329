"""FileReceiver under faults: SIGKILL, failing system calls, full disks and fsync errors."""

import errno
import os
import resource
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from zkfence_receivers import FileReceiver, OutcomeUnknown, StoreFailed
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.conformance import stamp
from zkfence_receivers.words import Mode

STEPS = Path(__file__).with_name("tools") / "file_steps.py"


@pytest.fixture
def store(tmp_path: Path, keeping: Keeping) -> Iterator[FileReceiver]:
    with FileReceiver(tmp_path / "store", _xattrs=keeping is Keeping.XATTR) as receiver:
        yield receiver


def files_of(store: FileReceiver) -> set[str]:
    root = Path(store._root.data.path)
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file() and "+store" not in path.name}


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["kill", "fail", *(pytest.param(how, marks=pytest.mark.long) for how in ("kill-warm", "fail-warm"))]
)
def test_request_is_atomic_if_interrupted_at_any_syscall(keeping: Keeping, how: str) -> None:
    sweep = subprocess.run(
        [sys.executable, str(STEPS), how, keeping], capture_output=True, text=True, timeout=200, check=False
    )
    assert sweep.returncode == 0, sweep.stderr
    assert int(sweep.stdout) > 100


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_oversized_write_changes_nothing_and_can_be_retried(store: FileReceiver) -> None:
    """RLIMIT_FSIZE makes the kernel reject the write partway through the data."""
    report = store.claim("report", stamp(7))
    report.write(b"one")
    mark, large, again = store.mark("report"), b"x" * 1_000_000, stamp(7, 5)
    with file_size_limit(65536):
        for _ in range(3):
            with pytest.raises(StoreFailed, match="File too large") as caught:
                store.apply_stamped("report", large, again)
            assert isinstance(caught.value.__cause__, OSError)
            assert caught.value.__cause__.errno == errno.EFBIG
            assert store.mark("report") == mark
            assert report.read() == b"one"
            assert files_of(store) == {"report", ".zkfence/report.lock", ".zkfence/report.mark"}
    assert not store.apply_stamped("report", large, again).duplicate
    assert report.read() == large


def test_full_disk_rejects_writes_but_allows_delete(store: FileReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    report = store.claim("report", stamp(7))
    report.write(b"one")
    write = os.write

    def full(fd: int, content: bytes) -> int:
        if len(content) > 4096:
            write(fd, content[:1000])
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(fd, content)

    monkeypatch.setattr(os, "write", full)
    for sent in (stamp(7, 3), stamp(8, 1)):  # the current holder, then a newer one that has not claimed
        with pytest.raises(StoreFailed, match="No space left"):
            store.apply_stamped("report", b"two" * 10_000, sent)
        mark = store.mark("report")
        assert mark is not None
        assert (mark.token, mark.op) < (sent.token, sent.op)  # the failed write is not recorded in the mark
    newest = store.claim("report", stamp(9))
    assert newest.read() == b"one"
    assert newest.delete()
    monkeypatch.undo()
    newest.write(b"two" * 10_000)
    assert newest.read() == b"two" * 10_000


def count_fsyncs(
    store: FileReceiver, monkeypatch: pytest.MonkeyPatch, request: Callable[[], object]
) -> tuple[int, int]:
    """Run the request and return the number of file fsyncs and of directory fsyncs."""
    synced: list[int] = []
    fsync = os.fsync
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lambda fd: (synced.append(fd), fsync(fd)))
        request()
    folders = sum(fd in (store._root.data.fd, store._root.meta.fd) for fd in synced)
    return len(synced) - folders, folders


def test_fsync_counts_match_documentation(
    store: FileReceiver, keeping: Keeping, monkeypatch: pytest.MonkeyPatch
) -> None:
    def cost(request: Callable[[], object]) -> tuple[int, int]:
        return count_fsyncs(store, monkeypatch, request)

    xattr = keeping is Keeping.XATTR
    assert cost(lambda: store.claim("report", stamp(7))) == (1, 1)
    report = store.claim("report", stamp(8))
    assert cost(lambda: report.write(b"one")) == ((1, 1) if xattr else (2, 3))
    assert cost(report.read) == (0, 0)
    assert cost(report.delete) == (2, 3)
    assert cost(lambda: store.claim("report", stamp(8, None, mode=Mode.READ))) == (0, 0)


def test_receiver_caches_its_own_writes(store: FileReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    report = store.claim("report", stamp(7))
    report.write(b"one")
    with monkeypatch.context() as patch:
        for name in ("read", "getxattr"):
            patch.setattr(os, name, lambda *_: pytest.fail("it reads a record"))
        report.write(b"two")
        report.write(b"three")
    (Path(store._root.data.path) / "report").unlink()  # an external change invalidates the cache
    assert report.read() is None


@pytest.mark.parametrize("action", ["claim", "write", "delete"])
def test_change_is_redone_after_directory_fsync_failure(
    store: FileReceiver, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    """After a failed fsync, a later one can succeed although the change was lost, so the change must be redone."""
    store.claim("report", stamp(7)).write(b"one")
    fsync, rename = os.fsync, os.rename
    folders = {store._root.data.fd, store._root.meta.fd}
    broken, renamed = True, 0

    def failing(fd: int) -> None:
        if broken and fd in folders and renamed:
            raise OSError(errno.EIO, "Input/output error")
        fsync(fd)

    def counting(*arguments: str, **options: int) -> None:
        nonlocal renamed
        rename(*arguments, **options)
        renamed += 1

    monkeypatch.setattr(os, "fsync", failing)
    monkeypatch.setattr(os, "rename", counting)
    requests: dict[str, Callable[[], object]] = {
        "claim": lambda: store.claim("report", stamp(8)),
        "write": lambda: store.apply_stamped("report", b"two", stamp(7, 3)),
        "delete": lambda: store.apply_stamped("report", None, stamp(7, 3)),
    }
    with pytest.raises(OutcomeUnknown) as unknown:
        requests[action]()
    assert unknown.value.stamp in (stamp(8), stamp(7, 3))
    # While fsync keeps failing, even a retry and a mark lookup raise.
    for request in (requests[action], lambda: store.mark("report")):
        with pytest.raises(StoreFailed):
            request()
    broken, before = False, renamed
    requests[action]()
    assert renamed > before
    mark = store.mark("report")
    assert mark is not None
    assert mark.op == (1 if action == "claim" else 3)
    claimed = store.claim("report", stamp(9))
    assert claimed.read() == {"claim": b"one", "write": b"two", "delete": None}[action]


def test_file_fsync_failure_changes_nothing(store: FileReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    report = store.claim("report", stamp(7))
    report.write(b"one")
    mark, fsync = store.mark("report"), os.fsync
    folders = {store._root.data.fd, store._root.meta.fd}

    def failing(fd: int) -> None:
        if fd not in folders:
            raise OSError(errno.EIO, "Input/output error")
        fsync(fd)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", failing)
        for request in (
            lambda: store.apply_stamped("report", b"two", stamp(7, 3)),
            lambda: store.apply_stamped("report", None, stamp(7, 3)),
            lambda: store.claim("report", stamp(8)),
        ):
            with pytest.raises(StoreFailed, match="Input/output"):
                request()
            assert report.read() == b"one"
            assert store.mark("report") == mark
            assert files_of(store) == {"report", ".zkfence/report.lock", ".zkfence/report.mark"}
    assert not store.apply_stamped("report", b"two", stamp(7, 3)).duplicate


def test_failed_rename_removes_temp_file(store: FileReceiver, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large leftover temporary file would keep the disk full."""
    report = store.claim("report", stamp(7))
    report.write(b"one")
    mark = store.mark("report")

    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", full)
        with pytest.raises(StoreFailed, match="No space left"):
            store.apply_stamped("report", b"two" * 10_000, stamp(7, 3))
    assert files_of(store) == {"report", ".zkfence/report.lock", ".zkfence/report.mark"}
    assert (report.read(), store.mark("report")) == (b"one", mark)
