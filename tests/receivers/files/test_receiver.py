"""FileReceiver tests, run with marks in extended attributes and in sidecar files."""

import fcntl
import gc
import json
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from zkfence_receivers import (
    FileReceiver,
    InvalidName,
    InvalidToken,
    MarkCorrupt,
    OutOfOrder,
    ReadOnlyStamp,
    SqliteReceiver,
    StaleToken,
    Stamp,
    StoreFailed,
    Token,
    TokenCollision,
    Unfenced,
    UnsafeStore,
    WrongLock,
    WrongNamespace,
)
from zkfence_receivers._files import _lock
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.words import Mode, Stamps, _stamp

NO_ATTRIBUTES = "the folder for temporary files has no extended attributes; choose another one with --basetemp"
LOCK = "0f3c9a1e/reports/7"

Tree = dict[str, tuple[bytes, int, int]]


@pytest.fixture
def reopen(tmp_path: Path, keeping: Keeping) -> Iterator[Callable[[], FileReceiver]]:
    """Yield a factory that opens a new receiver on the test's store."""
    opened: list[FileReceiver] = []

    def open_store() -> FileReceiver:
        receiver = FileReceiver(tmp_path / "store", _xattrs=keeping is Keeping.XATTR)
        opened.append(receiver)
        if keeping is Keeping.XATTR:
            skip_without_attributes(receiver)
        return receiver

    yield open_store
    for receiver in opened:
        receiver.close()


@pytest.fixture
def store(reopen: Callable[[], FileReceiver]) -> FileReceiver:
    return reopen()


def skip_without_attributes(receiver: FileReceiver) -> None:
    if receiver._root.keeping is not Keeping.XATTR:
        pytest.skip(NO_ATTRIBUTES)


def stamp(token: int, op: int | None = 1, **changes: Any) -> Stamp:
    return Stamp(token, **{"lock": LOCK, "holder": f"holder-{token}", "op": op, **changes})


def tree(root: Path) -> Tree:
    """Return the content, inode and mtime of every file except lock files, which even rejected requests create."""
    return {
        str(path.relative_to(root)): (path.read_bytes(), path.stat().st_ino, path.stat().st_mtime_ns)
        for path in root.rglob("*")
        if path.is_file() and path.suffix != ".lock"
    }


# Receiver contract


def test_read_write_and_delete(store: FileReceiver, root: Path) -> None:
    report = store.claim("report", stamp(7))
    assert report.read() is None
    report.write(b"one")
    assert report.read() == b"one"
    assert (root / "report").read_bytes() == b"one"
    assert report.delete() is True
    assert not (root / "report").exists()
    assert report.delete() is False
    assert report.read() is None
    report.write(b"")
    assert report.read() == b""


def test_mark_and_data_persist_after_reopen(reopen: Callable[[], FileReceiver]) -> None:
    first = reopen()
    first.claim("report", stamp(7)).write(b"one")
    mark = first.mark("report")
    first.close()
    second = reopen()
    assert second.mark("report") == mark
    assert mark is not None
    assert (mark.token, mark.written, mark.op) == (7, 7, 2)
    assert second.claim("report", stamp(8)).read() == b"one"


def test_stale_holder_is_rejected_after_newer_claim(store: FileReceiver) -> None:
    old = store.claim("report", stamp(7))
    old.write(b"old")
    new = store.claim("report", stamp(8))
    for refused in (lambda: old.write(b"late"), old.delete, lambda: store.claim("report", stamp(7, 9))):
        with pytest.raises(StaleToken) as caught:
            refused()
        assert (caught.value.stamp.token, caught.value.mark and caught.value.mark.token) == (7, 8)
    assert new.read() == b"old"
    new.write(b"new")
    with pytest.raises(StaleToken):
        old.read()
    assert new.read() == b"new"


def test_tokens_are_compared_exactly(store: FileReceiver) -> None:
    tokens = [1, 99, 100, 2**53, 2**53 + 1, 2**62, 2**63 - 1]
    for index, token in enumerate(tokens):
        store.claim("report", stamp(token)).write(str(token).encode())
        for older in tokens[:index]:
            for refused in (
                lambda older=older: store.claim("report", stamp(older, 9)),
                lambda older=older: store.apply_stamped("report", b"x", stamp(older, 9)),
                lambda older=older: store.apply_stamped("report", None, stamp(older, 9)),
            ):
                with pytest.raises(StaleToken):
                    refused()
    mark = store.mark("report")
    assert mark is not None
    assert mark.token == mark.written == tokens[-1]


@pytest.mark.parametrize(
    "wrong", [0, None, -1, 2**63, True, 1.0, "1_0", " 7", "٣", "5a1f8c9e-0000-4000-8000-000000000000"]
)
def test_invalid_token_changes_nothing(store: FileReceiver, root: Path, wrong: Any) -> None:
    store.claim("report", stamp(7)).write(b"one")
    before = tree(root)
    with pytest.raises(InvalidToken):
        store.apply_stamped("report", b"two", stamp(wrong))
    with pytest.raises(InvalidToken):
        store.apply_stamped("report", b"two", Stamp.from_json(json.dumps({"v": 1, "token": wrong})))
    with pytest.raises(TypeError):
        store.apply_stamped("report", b"two", wrong)
    assert tree(root) == before
    assert {path.name for path in (root / ".zkfence").glob("*.lock")} == {"+store.lock", "report.lock"}


def test_rejected_request_writes_nothing(store: FileReceiver, root: Path) -> None:
    store.claim("report", stamp(7)).write(b"one")
    before = tree(root)
    for error, refused in {
        StaleToken: stamp(6, 9),
        TokenCollision: stamp(7, 9, holder="another"),
        OutOfOrder: stamp(7, 2),
        WrongLock: stamp(9, lock="0f3c9a1e/another"),
        WrongNamespace: stamp(9, lock="another/reports/7"),
        ReadOnlyStamp: stamp(9, mode=Mode.READ),
    }.items():
        with pytest.raises(error) as caught:
            store.apply_stamped("report", b"two", refused)
        assert type(caught.value) is error
    assert tree(root) == before


def test_duplicate_is_applied_once_and_earlier_op_is_rejected(store: FileReceiver) -> None:
    store.claim("report", stamp(7))
    first, second, gone = stamp(7, 2), stamp(7, 3), stamp(7, 4)
    assert not store.apply_stamped("report", b"one", first).duplicate
    assert store.apply_stamped("report", b"one", first).duplicate
    store.apply_stamped("report", b"two", second)
    with pytest.raises(OutOfOrder):
        store.apply_stamped("report", b"one", first)
    with pytest.raises(OutOfOrder):
        store.apply_stamped("report", b"another", second)
    assert store.claim("report", stamp(8)).read() == b"two"
    mark_of_8 = store.mark("report")
    with pytest.raises(StaleToken):
        store.apply_stamped("report", None, gone)
    assert store.mark("report") == mark_of_8


def test_duplicate_delete_returns_same_result(store: FileReceiver) -> None:
    store.claim("report", stamp(7)).write(b"one")
    gone, nothing_there = stamp(7, 3), stamp(7, 4)
    assert store.apply_stamped("report", None, gone).existed
    again = store.apply_stamped("report", None, gone)
    assert again.existed
    assert again.duplicate
    assert not store.apply_stamped("report", None, nothing_there).existed
    assert not store.apply_stamped("report", None, nothing_there).existed


def test_unnumbered_requests_are_not_deduplicated(reopen: Callable[[], FileReceiver], root: Path) -> None:
    store = reopen()
    foreign = stamp(7, None)
    for payload in (b"one", None, b"two", b"three", None):
        store.apply_stamped("report", payload, foreign)
        store.close()
        store = reopen()
        assert store.claim("report", foreign).read() == payload
        assert (root / "report").exists() is (payload is not None)


class Grant:
    """Fake grant with one op counter per resource."""

    def __init__(self, token: int) -> None:
        self._token = token
        self._stamps: dict[str, Stamps] = {}

    def stamps(self, resource: str) -> Stamps:
        return self._stamps.setdefault(resource, Stamps(stamp(self._token)))


def test_two_handles_of_one_grant_lose_no_writes(store: FileReceiver) -> None:
    grant = Grant(7)
    first = store.claim("report", grant)
    first.write(b"one")
    second = store.claim("report", grant)
    second.write(b"two")
    assert first.read() == b"two"
    first.write(b"three")
    assert second.read() == b"three"
    second.write(b"one")
    assert first.read() == b"one"


def test_readers_fence_older_writers_but_not_other_readers(store: FileReceiver) -> None:
    store.claim("report", stamp(5)).write(b"five")
    young = store.claim("report", stamp(9, None, mode=Mode.READ))
    old = store.claim("report", stamp(6, None, mode=Mode.READ))
    assert young.read() == old.read() == b"five"
    with pytest.raises(StaleToken):
        store.apply_stamped("report", b"eight", stamp(8))
    store.apply_stamped("report", b"ten", stamp(10))
    with pytest.raises(StaleToken):
        young.read()


# Resource names


NAMES = [
    "../x", "..", ".", ".x", ".zkfence", "/etc/x", "a/b", "a//b", "a%2Fb", "x", "x.lock", "x.mark", "x.temp", "x.next",
    "x.lock.lock",
    "X", "é", "é", "é", "😀", "\0", "a\nb", "a b", "a+b", "+store", "store", "con", "x.", "-rf", "~",
    "n" * 255, "n" * 254 + "m", "N" * 255, "n" * 240, "n" * 241, "\0" * 255, "\0" * 254 + "\1", "😀" * 63,
]  # fmt: skip


def test_names_map_to_distinct_files_inside_root(
    reopen: Callable[[], FileReceiver], root: Path, tmp_path: Path
) -> None:
    store = reopen()
    names = list(dict.fromkeys(NAMES))
    for index, name in enumerate(names):
        store.claim(name, stamp(index + 1)).write(f"data {index}".encode())
    store.close()
    store = reopen()
    for index, name in enumerate(names):
        mark = store.mark(name)
        assert mark is not None
        assert mark.token == index + 1
        assert store.claim(name, stamp(index + 1, 9)).read() == f"data {index}".encode()
    assert [path.name for path in tmp_path.iterdir()] == ["store"]
    visible = [path for path in root.iterdir() if path.name != ".zkfence"]
    assert len(visible) == len(names)
    assert all(path.is_file() and not path.name.startswith(".") for path in visible)


@pytest.mark.parametrize("wrong", ["", "n" * 256, "\ud800", None, 7, b"x"])
def test_invalid_resource_name_is_rejected(store: FileReceiver, root: Path, wrong: Any) -> None:
    before = tree(root)
    for refused in (
        lambda: store.claim(wrong, stamp(1)),
        lambda: store.adopt(wrong, stamp(1)),
        lambda: store.apply_stamped(wrong, b"x", stamp(1)),
        lambda: store.mark(wrong),
    ):
        with pytest.raises(InvalidName):
            refused()
    assert tree(root) == before


def test_mark_file_of_another_resource_raises_mark_corrupt(store: FileReceiver, root: Path) -> None:
    store.claim("one", stamp(7)).write(b"one")
    ours = root / ".zkfence"
    (ours / "one.mark").rename(ours / "two.mark")
    with pytest.raises(MarkCorrupt, match="one"):
        store.claim("two", stamp(9))


def test_maximum_length_names_are_supported(store: FileReceiver) -> None:
    long = stamp(7, lock="0f3c9a1e-5a1f-4c9e-8f00-000000000000/" + "\1" * 255)
    store.claim("\0" * 255, long).write(b"one")
    assert store.claim("\0" * 255, stamp(8, lock=long.lock)).read() == b"one"


def test_oversized_stamp_changes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_stamp, "_MAX_FIELD_BYTES", 10**6)  # allow a stamp larger than the file system's xattr limit
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        report = store.claim("report", stamp(7))
        report.write(b"one")
        (tmp_path / "store" / "foreign").write_bytes(b"two")
        with pytest.raises(StoreFailed):
            store.adopt("foreign", stamp(8, holder="h" * 100_000))
        assert store.adopt("foreign", stamp(9)).read() == b"two"


# Unfenced data and damaged marks


def test_existing_data_requires_adoption(store: FileReceiver, root: Path) -> None:
    (root / "report").write_bytes(b"before")
    for refused in (
        lambda: store.claim("report", stamp(7)),
        lambda: store.apply_stamped("report", b"x", stamp(7)),
        lambda: store.apply_stamped("report", None, stamp(7)),
    ):
        with pytest.raises(Unfenced):
            refused()
    assert (root / "report").read_bytes() == b"before"
    assert (store.mark("report"), store.size("report")) == (None, len(b"before"))
    with (root / "report").open("r+b") as still_open:
        report = store.adopt("report", stamp(7))
        assert report.read() == b"before"
        mark = store.mark("report")
        assert mark is not None
        assert (mark.token, mark.written, mark.op) == (7, None, 1)
        still_open.write(b"bypass")
    assert report.read() == b"before"
    report.write(b"after")
    assert report.read() == b"after"
    with pytest.raises(StaleToken):
        store.adopt("report", stamp(6))


def test_file_created_externally_after_delete_is_unfenced(store: FileReceiver, root: Path) -> None:
    report = store.claim("report", Grant(7))
    for appears in (report, store.claim("deleted", Grant(7))):
        appears.write(b"ours")
        appears.delete()
        (root / appears.resource).write_bytes(b"foreign")
        for refused in (appears.read, lambda: appears.write(b"x"), appears.delete):  # noqa: B023  # used in the loop
            with pytest.raises(Unfenced):
                refused()
        with pytest.raises(StaleToken):
            store.adopt(appears.resource, stamp(6))
        assert (root / appears.resource).read_bytes() == b"foreign"
        assert store.adopt(appears.resource, stamp(8)).read() == b"foreign"


def test_restored_copy_of_deleted_data_is_unfenced(store: FileReceiver, root: Path, tmp_path: Path) -> None:
    report = store.claim("report", stamp(7))
    report.write(b"one")
    shutil.copy2(root / "report", tmp_path / "backup")  # copy2 preserves extended attributes
    report.delete()
    for restored in (report, store.claim("report", stamp(8))):
        shutil.copy2(tmp_path / "backup", root / "report")
        with pytest.raises(Unfenced):
            restored.read()
        assert (root / "report").read_bytes() == b"one"
        (root / "report").unlink()
    shutil.copy2(tmp_path / "backup", root / "report")
    assert store.adopt("report", stamp(9)).read() == b"one"


@pytest.mark.parametrize(("busy_token", "quiet_token"), [(7, 9), (9, 7)])
@pytest.mark.parametrize(("source", "target"), [("busy", "quiet"), ("quiet", "busy")])
def test_higher_token_wins_after_copying_a_file_between_stores(tmp_path, busy_token, quiet_token, source, target):
    for name, token, writes in (("busy", busy_token, 10), ("quiet", quiet_token, 1)):
        with FileReceiver(tmp_path / name) as store:
            skip_without_attributes(store)
            report = store.claim("report", stamp(token))
            for _ in range(writes):  # each write raises the revision in the file's attribute
                report.write(b"data")
    shutil.copy2(tmp_path / source / "report", tmp_path / target / "report")
    with FileReceiver(tmp_path / target) as store:
        assert store.mark("report").token == 9
        with pytest.raises(StaleToken):
            store.claim("report", stamp(8))


def test_missing_xattr_does_not_lower_mark(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        store.apply_stamped("report", b"one", stamp(7))  # write without a prior claim
        os.removexattr(tmp_path / "store" / "report", "user.zkfence")
        with pytest.raises(StaleToken):
            store.claim("report", stamp(6))
        with pytest.raises(Unfenced):
            store.claim("report", stamp(7, 2))
        mark = store.mark("report")
        assert mark is not None
        assert mark.token == 7
        assert store.adopt("report", stamp(7, 3)).read() == b"one"


def test_missing_sidecar_file_requires_adoption_with_newer_token(tmp_path: Path) -> None:
    """The extended attribute stores only a short form of the mark, which has the token but not the holder."""
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        report = store.claim("report", stamp(7))
        report.write(b"one")
        (tmp_path / "store" / ".zkfence" / "report.mark").unlink()
        for refused in (
            lambda: store.mark("report"),
            lambda: report.write(b"two"),
            report.read,
            lambda: store.claim("report", stamp(9)),
        ):
            with pytest.raises(MarkCorrupt, match=r"0\.7.*call adopt\(\) with any newer token$"):
                refused()
        with pytest.raises(StaleToken):
            store.adopt("report", stamp(6))
        with pytest.raises(TokenCollision):
            store.adopt("report", stamp(7, 5))
        assert store.adopt("report", stamp(8)).read() == b"one"
        with pytest.raises(StaleToken):
            report.write(b"two")


def test_outdated_sidecar_does_not_lower_mark(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        sidecar = tmp_path / "store" / ".zkfence" / "report.mark"
        store.claim("report", stamp(7)).write(b"one")
        shutil.copy2(sidecar, tmp_path / "backup")
        store.claim("report", stamp(8)).write(b"two")
        shutil.copy2(tmp_path / "backup", sidecar)
        mark = store.mark("report")
        assert mark is not None
        assert (mark.token, mark.written, mark.lock) == (8, 8, LOCK)
        with pytest.raises(StaleToken):
            store.claim("report", stamp(7, 9))
        with pytest.raises(TokenCollision):  # the holder of token 8 is no longer recorded
            store.claim("report", stamp(8, 9))
        assert store.claim("report", stamp(9)).read() == b"two"


def test_xattr_is_small_enough_to_fit_in_inode(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        path = tmp_path / "store" / "report"
        store.apply_stamped("report", b"one", stamp(2**63 - 1, 2**53 - 1))
        assert len(os.getxattr(path, "user.zkfence")) == 64
        mark = store.mark("report")
    with FileReceiver(tmp_path / "store") as store:
        assert store.mark("report") == mark


@pytest.mark.parametrize("tag", [b"\x03" + bytes(63), b"\x02" + bytes(62), b"\x02" + bytes(64), b"\x02" + b"\xff" * 56])
def test_unknown_xattr_format_raises_mark_corrupt(tmp_path: Path, tag: bytes) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        report = store.claim("report", stamp(7))
        report.write(b"one")
        path = tmp_path / "store" / "report"
        name = os.getxattr(path, "user.zkfence")[57:]
        os.setxattr(path, "user.zkfence", tag + name if len(tag) == 57 else tag)
        for refused in (report.read, lambda: report.write(b"two"), lambda: store.claim("report", stamp(9))):
            with pytest.raises(MarkCorrupt):
                refused()


def test_write_without_claim_also_updates_sidecar(tmp_path: Path) -> None:
    """Deleting the data file externally must not lower the mark."""
    with FileReceiver(tmp_path / "store") as store:
        store.claim("report", Stamp(7, op=1)).write(b"one")
        store.apply_stamped("report", b"two", Stamp(9, op=1))
        (tmp_path / "store" / "report").unlink()
        mark = store.mark("report")
        assert mark is not None
        assert mark.token == 9
        with pytest.raises(StaleToken):
            store.apply_stamped("report", b"late", Stamp(8, op=1))


def test_file_copied_from_another_resource_is_unfenced(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        store.claim("one", stamp(7)).write(b"one")
        shutil.copy2(tmp_path / "store" / "one", tmp_path / "store" / "two")
        with pytest.raises(Unfenced):
            store.claim("two", stamp(9))
        assert store.mark("two") is None


@pytest.mark.parametrize(
    "raw",
    [b"", b"{", b"[]", b"null", b"7", b'{"v":1}', b"\xff\xfe", b"[" * 100_000, b'{"v":3,"resource":"report"}'],
    ids=["empty", "half", "list", "null", "number", "incomplete", "binary", "deep", "newer"],
)
def test_unreadable_sidecar_raises_mark_corrupt(store: FileReceiver, root: Path, raw: bytes) -> None:
    report = store.claim("report", stamp(7))
    report.write(b"one")
    (root / ".zkfence" / "report.mark").write_bytes(raw)
    for refused in (
        report.read,
        lambda: report.write(b"two"),
        lambda: store.mark("report"),
        lambda: store.claim("report", stamp(9)),
        lambda: store.adopt("report", stamp(9)),
    ):
        with pytest.raises(MarkCorrupt):
            refused()
    assert (root / "report").read_bytes() == b"one"


@pytest.mark.parametrize(
    "change",
    [
        {"revision": 0}, {"revision": "7"}, {"revision": True}, {"floor": -1}, {"floor": None}, {"content": "there"},
        {"digest": 7}, {"resource": 7}, {"mark": None}, {"more": 1}, {"v": "2"}, {"v": 1}, {"v": 3}, {"form": "else"},
        {"form": []}, {"reset": 7},
    ],
    ids=str,
)  # fmt: skip
def test_invalid_sidecar_field_raises_mark_corrupt(store: FileReceiver, root: Path, change: dict[str, object]) -> None:
    store.claim("report", stamp(7))
    sidecar = root / ".zkfence" / "report.mark"
    own, mark = sidecar.read_text().splitlines()
    sidecar.write_text(f"{json.dumps(json.loads(own) | change)}\n{mark}\n")
    with pytest.raises(MarkCorrupt):
        store.claim("report", stamp(9))


def test_unreadable_xattr_raises_mark_corrupt(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        store.claim("report", stamp(7)).write(b"one")
        os.setxattr(tmp_path / "store" / "report", "user.zkfence", b"{}")
        with pytest.raises(MarkCorrupt):
            store.claim("report", stamp(9))


# Store directory


def test_mark_and_size_create_no_files(store: FileReceiver, root: Path) -> None:
    before = sorted(root.rglob("*"))
    assert (store.mark("unknown"), store.size("unknown")) == (None, None)
    assert sorted(root.rglob("*")) == before


def test_file_mode_applies_to_data_and_metadata_stays_private(tmp_path: Path, keeping: Keeping) -> None:
    def modes(root: Path) -> dict[str, int]:
        return {str(path.relative_to(root)): stat.S_IMODE(path.stat().st_mode) for path in [root, *root.rglob("*")]}

    umask = os.umask(0)
    try:
        for file_mode, root_mode in (0o600, 0o700), (0o644, 0o755):
            root = tmp_path / f"{file_mode:o}"
            with FileReceiver(root, file_mode=file_mode, _xattrs=keeping is Keeping.XATTR) as store:
                store.claim("report", stamp(7)).write(b"one")
            ours = {f".zkfence/{name}": 0o600 for name in ("+store.lock", "+store.mark", "report.lock", "report.mark")}
            assert modes(root) == {".": root_mode, ".zkfence": 0o700, "report": file_mode, **ours}
    finally:
        os.umask(umask)


def test_store_keeps_sidecar_mode_when_reopened(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "sidecars", _xattrs=False) as store:
        store.claim("report", stamp(7)).write(b"one")
    with FileReceiver(tmp_path / "sidecars") as store:
        assert store.claim("report", stamp(8)).read() == b"one"
        assert store._root.keeping is Keeping.SIDECAR


def test_store_copied_without_xattrs_is_rejected(tmp_path: Path) -> None:
    with FileReceiver(tmp_path / "store") as store:
        skip_without_attributes(store)
        store.claim("report", stamp(7)).write(b"one")
    shutil.copytree(tmp_path / "store", tmp_path / "whole")
    shutil.copytree(tmp_path / "store", tmp_path / "bare", copy_function=shutil.copyfile)
    with FileReceiver(tmp_path / "whole") as store:
        assert store.claim("report", stamp(8)).read() == b"one"
    with pytest.raises(UnsafeStore, match="extended attribute"):
        FileReceiver(tmp_path / "bare")
    with pytest.raises(UnsafeStore, match="extended attribute"):
        FileReceiver(tmp_path / "store", _xattrs=False)


def test_unusable_root_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UnsafeStore, match="no/such does not exist"):
        FileReceiver(tmp_path / "no" / "such" / "folder")
    assert list(tmp_path.iterdir()) == []
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(UnsafeStore, match="Not a directory"):
        FileReceiver(tmp_path / "file")
    with pytest.raises(UnsafeStore):
        FileReceiver("/proc/self/fd")


def test_tilde_is_expanded_and_empty_path_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "home").mkdir()
    (tmp_path / "work").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    FileReceiver("~/store").close()
    SqliteReceiver("~/store.db").close()
    assert sorted(os.listdir("../home"))[:2] == ["store", "store.db"]  # noqa: PTH208  # only names are needed
    for path, message in (("", "empty"), ("~nobody-of-this-name/store", "nobody-of-this-name")):
        with pytest.raises(ValueError, match=message):
            FileReceiver(path)
    assert not any(Path().iterdir())
    Path("~").mkdir()  # an earlier release advised creating a literal "~" directory
    Path("~", "store").mkdir()
    FileReceiver("~/store").close()
    assert Path("~", "store", ".zkfence").is_dir()


def test_world_writable_store_is_rejected(tmp_path: Path) -> None:
    FileReceiver(tmp_path).close()
    (tmp_path / ".zkfence").chmod(0o777)
    with pytest.raises(UnsafeStore, match="writable"):
        FileReceiver(tmp_path)


@pytest.mark.parametrize(
    "content",
    [b"", b"{", b'{"v":3,"keeping":"xattr"}', b'{"v":1,"keeping":"xattr"}', b'{"v":2,"keeping":"else"}', b"[]"],
)
def test_unknown_store_format_is_rejected(tmp_path: Path, content: bytes) -> None:
    FileReceiver(tmp_path).close()
    (tmp_path / ".zkfence" / "+store.mark").write_bytes(content)
    with pytest.raises(UnsafeStore):
        FileReceiver(tmp_path)


def test_unsupported_file_system_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Patch one system call at a time to simulate a file system that lacks one required feature."""
    root = tmp_path / "store"
    FileReceiver(root).close()
    status = os.stat

    def insensitive(path: Any, **options: Any) -> os.stat_result:
        return status(path.lower() if path == ".ZKFENCE" else path, **options)

    def no_folder_sync(fd: int) -> None:
        raise OSError(22, "Invalid argument")

    for target, name, replacement, reason in (
        (os, "stat", insensitive, "case-insensitive"),
        (os, "fsync", no_folder_sync, "fsync"),
        (fcntl, "flock", lambda fd, flags: None, "flock has no effect"),
        (os, "fpathconf", lambda fd, name: 143, "file names of 255 bytes"),
        (os, "access", lambda *_, **__: False, "not writable"),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(target, name, replacement)
            with pytest.raises(UnsafeStore, match=reason):
                FileReceiver(root)
    FileReceiver(root).close()


def test_falls_back_to_sidecars_without_xattr_support(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(95, "Operation not supported")

    monkeypatch.setattr(os, "setxattr", refuse)
    with FileReceiver(tmp_path / "store") as store:
        assert store._root.keeping is Keeping.SIDECAR
        store.claim("report", stamp(7)).write(b"one")
    assert {path.name for path in (tmp_path / "store" / ".zkfence").glob("+*")} == {"+store.lock", "+store.mark"}


def test_symlinked_root_is_resolved_once(tmp_path: Path) -> None:
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    (tmp_path / "link").symlink_to("one")
    with FileReceiver(str(tmp_path / "link")) as store:
        (tmp_path / "link").unlink()
        (tmp_path / "link").symlink_to("two")
        store.claim("report", stamp(7)).write(b"one")
    assert (tmp_path / "one" / "report").read_bytes() == b"one"
    assert list((tmp_path / "two").iterdir()) == []


@pytest.mark.parametrize(
    "options", [{"lock_timeout": -1}, {"lock_timeout": float("nan")}, {"file_mode": 0o4600}, {"file_mode": 0}]
)
def test_invalid_options_are_rejected(tmp_path: Path, options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"lock_timeout|file_mode"):
        FileReceiver(tmp_path, **options)


def open_files(folder: Path) -> list[str]:
    """Return the paths under ``folder`` that this process has open."""
    found = []
    for descriptor in os.listdir("/proc/self/fd"):  # noqa: PTH208  # only names are needed
        with suppress(FileNotFoundError):  # the descriptor used by listdir is already closed
            found.append(os.readlink(f"/proc/self/fd/{descriptor}"))  # noqa: PTH115  # need str, not Path
    return sorted(path for path in found if path.startswith(str(folder)))


def test_only_directories_and_lock_files_stay_open(reopen: Callable[[], FileReceiver], root: Path) -> None:
    store = reopen()
    lock_files = [str(root / ".zkfence" / "+store.lock")]
    folders = [str(root), str(root / ".zkfence")]
    assert open_files(root) == sorted([*folders, *lock_files])
    (root / "foreign").write_bytes(b"x")
    (root / "folder").mkdir()
    report = store.claim("report", stamp(7))
    for error, request in (
        (None, lambda: report.write(b"x")),
        (None, report.read),
        (None, report.delete),
        (StaleToken, lambda: store.claim("report", stamp(6))),
        (Unfenced, lambda: store.claim("foreign", stamp(6))),
        (UnsafeStore, lambda: store.claim("folder", stamp(6))),
        (None, lambda: store.mark("unknown")),
    ):
        if error is None:
            request()
        else:
            with pytest.raises(error):
                request()
    lock_files += [str(root / ".zkfence" / f"{name}.lock") for name in ("report", "foreign", "folder")]
    assert open_files(root) == sorted([*folders, *lock_files])
    store.close()
    store.close()
    assert open_files(root) == []
    with pytest.raises(UnsafeStore):
        FileReceiver(root / "folder" / "no" / "such")
    FileReceiver(root / "folder")
    gc.collect()
    assert open_files(root) == []


def test_closed_receiver_raises(store: FileReceiver) -> None:
    report = store.claim("report", stamp(7))
    store.close()
    for refused in (
        lambda: store.claim("report", stamp(9)),
        lambda: report.write(b"x"),
        report.read,
        lambda: store.mark("report"),
        lambda: store.reset_mark("report", expect=Token(7), to=Token(6), reason="why not"),
    ):
        with pytest.raises(StoreFailed, match="'report': this receiver was closed; nothing was changed"):
            refused()


def test_open_lock_files_are_limited_across_stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_lock, "getrlimit", lambda _: (40, 40))
    with ExitStack() as stack:
        stores = [stack.enter_context(FileReceiver(tmp_path / str(number))) for number in range(3)]
        handles = [store.claim(f"r{number}", stamp(7)) for number in range(20) for store in stores]
        for handle in handles:
            handle.write(handle.resource.encode())
        assert len(open_files(tmp_path)) <= 2 * len(stores) + 40 // 4
        assert all(handle.read() == handle.resource.encode() for handle in handles)


def test_open_lock_files_are_limited_per_store(
    store: FileReceiver, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_lock, "MAX_OPEN", 4)
    before = len(open_files(root))
    handles = [store.claim(f"report {number}", stamp(7)) for number in range(12)]
    for turn in range(2):
        for handle in handles:
            handle.write(b"%d" % turn)
            assert handle.read() == b"%d" % turn
    assert len(open_files(root)) <= before + 4
