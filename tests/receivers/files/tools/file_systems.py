"""Test FileReceiver on a freshly mounted file system: ``file_systems.py KIND DIRECTORY``.

Run it under ``unshare --mount`` (with ``--map-root-user`` if not root), so that nothing stays mounted. Prints the
reason and exits with status 77 if the file system cannot be mounted.
"""

import errno
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from zkfence_receivers import FileReceiver, StaleToken, Stamp, StoreFailed
from zkfence_receivers._files._root import Keeping

SIZE: Final = 4 * 2**20
SKIP: Final = 77


def stamp(token: int, op: int = 1) -> Stamp:
    return Stamp(token, "n/l", f"holder-{token}", op=op)


def skip(reason: str) -> NoReturn:
    print(reason)
    sys.exit(SKIP)


def mount(*arguments: str) -> None:
    done = subprocess.run(["mount", *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        skip(done.stderr.strip())


def tmpfs(folder: Path) -> Path:
    mount("-t", "tmpfs", "-o", f"size={SIZE}", "tmpfs", str(folder))
    return folder


def ramfs(folder: Path) -> Path:
    mount("-t", "ramfs", "ramfs", str(folder))
    return folder


def ext4(folder: Path) -> Path:
    image, place = folder / "image", folder / "mounted"
    image.write_bytes(b"")
    os.truncate(image, 2 * SIZE)
    place.mkdir()
    made = subprocess.run(
        ["mkfs.ext4", "-q", "-b", "4096", "-I", "256", str(image)], capture_output=True, text=True, check=False
    )
    if made.returncode != 0:
        skip(made.stderr.strip())
    mount("-o", "loop", str(image), str(place))
    return place


def overlay(folder: Path) -> Path:
    """Mount an overlay and check that a store created in the lower layer works when its files are copied up."""
    lower, upper, work, merged = (folder / name for name in ("lower", "upper", "work", "merged"))
    for part in (lower, upper, work, merged):
        part.mkdir()
    with FileReceiver(lower / "store") as store:
        store.claim("from below", stamp(7)).write(b"below")
        store.claim_folder("folder from below", stamp(7)).write("a", b"below")
    options = f"lowerdir={lower},upperdir={upper},workdir={work}"
    done = subprocess.run(["mount", "-t", "overlay", "-o", options, "overlay", str(merged)], check=False)
    if done.returncode != 0:
        mount("-t", "overlay", "-o", f"{options},userxattr", "overlay", str(merged))
    with FileReceiver(merged / "store") as store:
        for token, late in ((6, StaleToken), (8, None)):
            if late is not None:
                expect_error(late, lambda token=token: store.claim("from below", stamp(token)))
                expect_error(late, lambda token=token: store.claim_folder("folder from below", stamp(token)))
                continue
            report = store.claim("from below", stamp(token))
            assert report.read() == b"below"
            report.write(b"above")
            assert report.read() == b"above"
            job = store.claim_folder("folder from below", stamp(token))
            with job.batch() as files:
                files.write("b", b"above")
                files.delete("a")
            assert job.names() == ["b"]
    assert (lower / "store" / "from%20below").read_bytes() == b"below"
    return merged


def expect_error(error: type[Exception], request: Callable[[], object]) -> Exception:
    try:
        request()
    except error as caught:
        return caught
    raise AssertionError(f"no {error.__name__}")


def use(root: Path, keeping: Keeping) -> None:
    with FileReceiver(root) as store:
        assert store._root.keeping is keeping, store._root.keeping
        report, job = store.claim("report", stamp(7)), store.claim_folder("job", stamp(7))
        for number in range(3):
            report.write(b"%d" % number)
            with job.batch() as files:
                files.write("a", b"%d" % number)
                files.write("b", b"%d" % number)
        assert report.delete()
        report.write(b"last")
        with FileReceiver(root) as other:
            newer = other.claim("report", stamp(8))
            assert newer.read() == b"last"
            expect_error(StaleToken, lambda: report.write(b"late"))
            newer.write(b"newest")
    with FileReceiver(root) as store:
        mark = store.mark("report")
        assert mark is not None
        assert (mark.token, mark.written) == (8, 8)
        assert store.claim("report", stamp(9)).read() == b"newest"
        assert store.claim_folder("job", stamp(9)).names() == ["a", "b"]


def fill(root: Path) -> None:
    """Check writes and batches that exceed the free space, then a completely full disk."""
    with FileReceiver(root) as store:
        report, job = store.claim("full", stamp(7)), store.claim_folder("full job", stamp(7))
        report.write(b"one")
        job.write("a", b"one")
        before = store.mark("full"), store.mark("full job")
        entries = sorted(path.name for path in (root / ".zkfence").iterdir())
        for _ in range(3):
            for request in (
                lambda: store.apply_stamped("full", bytes(3 * SIZE), stamp(7, 9)),
                lambda: store.apply_stamped_files("full job", {"a": b"x", "b": bytes(3 * SIZE)}, stamp(7, 9)),
            ):
                full = expect_error(StoreFailed, request)
                assert isinstance(full.__cause__, OSError)
                assert full.__cause__.errno == errno.ENOSPC, full
            assert (store.mark("full"), store.mark("full job")) == before
            assert (report.read(), job.names(), job.read("a")) == (b"one", ["a"], b"one")
            assert sorted(path.name for path in (root / ".zkfence").iterdir()) == entries
        with (root / ".ballast").open("wb", buffering=0) as ballast:  # use up all remaining space
            size = 65536
            while size:
                try:
                    ballast.write(bytes(size))
                except OSError:
                    size //= 2
        expect_error(StoreFailed, lambda: report.write(b"x" * 65536))
        assert report.read() == b"one"
        with FileReceiver(root) as another:  # a full store can still be opened and read
            assert another.mark("full") == store.mark("full")
        (root / ".ballast").unlink()
        report.write(b"x" * 65536)
        with job.batch() as files:
            files.write("b", b"two")
            files.delete("a")
        assert (report.read(), job.names()) == (b"x" * 65536, ["b"])


KINDS: Final[dict[str, tuple[Callable[[Path], Path], Keeping]]] = {
    "tmpfs": (tmpfs, Keeping.XATTR),
    "ramfs": (ramfs, Keeping.SIDECAR),
    "ext4": (ext4, Keeping.XATTR),
    "overlay": (overlay, Keeping.XATTR),
}


def main(kind: str, folder: str) -> None:
    make, keeping = KINDS[kind]
    place = make(Path(folder))
    use(place / "store", keeping)
    if kind in ("tmpfs", "ext4"):
        fill(place / "store")
        fill_sidecars(place)


def fill_sidecars(place: Path) -> None:
    FileReceiver(place / "sidecars", _xattrs=False).close()
    use(place / "sidecars", Keeping.SIDECAR)
    fill(place / "sidecars")


if __name__ == "__main__":
    main(*sys.argv[1:])
