"""FileReceiver: mark resets and the reset log, stores owned by another user, and asyncio."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from zkfence_receivers import (
    FileReceiver,
    OutOfOrder,
    ReceiverError,
    Reset,
    StaleToken,
    Token,
    Unfenced,
    UnsafeStore,
)
from zkfence_receivers._files._root import Keeping
from zkfence_receivers.aio import in_threads
from zkfence_receivers.conformance import stamp

STEPS = Path(__file__).with_name("tools") / "reset_steps.py"
FORGED = 2**62


@pytest.fixture
def store(root: Path, keeping: Keeping) -> Iterator[FileReceiver]:
    with FileReceiver(root, _xattrs=keeping is Keeping.XATTR) as receiver:
        yield receiver


def records(root: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in (root / ".zkfence" / "+resets").read_text().splitlines()]


def test_reset_is_persistent_and_logged(store: FileReceiver, root: Path) -> None:
    store.claim("report", stamp(FORGED)).write(b"forged")
    after = store.reset_mark("report", expect=Token(FORGED), to=Token(7), reason="a forged token")
    assert (after.token, after.written, after.holder) == (7, 7, "")
    (record,) = records(root)
    assert (record["resource"], record["reason"]) == ("report", "a forged token")
    with FileReceiver(root) as reopened:
        assert reopened.mark("report") == after
        with pytest.raises(StaleToken):
            reopened.claim("report", stamp(6))
        report = reopened.claim("report", stamp(8))
        assert report.read() == b"forged"
        report.write(b"eight")
        with pytest.raises(OutOfOrder):
            reopened.apply_stamped("report", b"x", stamp(8, 2))
    with pytest.raises(StaleToken):
        store.apply_stamped("report", b"late", stamp(7, 9))
    store.claim("report", stamp(FORGED - 1))
    store.reset_mark("report", expect=Token(FORGED - 1), to=Token(9), reason="another one")
    assert [record["reason"] for record in records(root)] == ["a forged token", "another one"]
    assert not (set(os.listdir(root / ".zkfence")) & {"report.temp", "report.next"})  # noqa: PTH208  # only names are needed


def test_reset_fails_if_mark_changed(store: FileReceiver, root: Path) -> None:
    store.claim("report", stamp(9))
    reset = Reset.of("report", store.mark("report"), expect=Token(9), to=Token(7), reason="why")
    store.claim("report", stamp(10))
    with pytest.raises(ReceiverError, match="concurrently"):
        store.put_reset(reset)
    with pytest.raises(ReceiverError):
        store.reset_mark("report", expect=Token(9), to=Token(7), reason="why")
    mark = store.mark("report")
    assert mark is not None
    assert mark.token == 10
    assert not (root / ".zkfence" / "+resets").exists()


def test_deleted_data_stays_deleted_after_reset(store: FileReceiver, root: Path, tmp_path: Path) -> None:
    report = store.claim("report", stamp(FORGED))
    report.write(b"forged")
    shutil.copy2(root / "report", tmp_path / "backup")  # copy2 preserves extended attributes
    report.delete()
    store.reset_mark("report", expect=Token(FORGED), to=Token(7), reason="why")
    assert store.claim("report", stamp(8)).read() is None
    shutil.copy2(tmp_path / "backup", root / "report")
    with pytest.raises(Unfenced):
        store.claim("report", stamp(9))


def test_truncated_log_record_does_not_corrupt_next_record(store: FileReceiver, root: Path) -> None:
    store.claim("report", stamp(9))
    (root / ".zkfence" / "+resets").write_bytes(b'{"v":1,"half')
    store.reset_mark("report", expect=Token(9), to=Token(7), reason="why")
    half, whole = (root / ".zkfence" / "+resets").read_text().splitlines()
    assert (half, json.loads(whole)["reason"]) == ('{"v":1,"half', "why")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "fail"])
def test_reset_is_atomic_if_interrupted_at_any_syscall(keeping: Keeping, how: str) -> None:
    sweep = subprocess.run(
        [sys.executable, str(STEPS), how, keeping], capture_output=True, text=True, timeout=200, check=False
    )
    assert sweep.returncode == 0, sweep.stderr[-3000:]
    assert int(sweep.stdout) > 30


AS_NOBODY = """
import os, sys
from zkfence_receivers import FileReceiver, UnsafeStore
os.setgroups([]); os.setgid(65534); os.setuid(65534)
try:
    FileReceiver(sys.argv[1])
except UnsafeStore as error:
    print(error)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
@pytest.mark.parametrize("mode", [0o700, 0o777])
def test_store_of_another_user_is_rejected_with_chown_hint(tmp_path: Path, mode: int) -> None:
    root = tmp_path / "store"
    FileReceiver(root).close()
    for folder in (tmp_path.parent.parent, tmp_path.parent, tmp_path):
        if not (current := folder.stat().st_mode) & 0o001:  # leave shared directories such as /dev/shm unchanged
            folder.chmod(current | 0o055)
    root.chmod(mode)
    run = subprocess.run(
        [sys.executable, "-c", AS_NOBODY, str(root)], capture_output=True, text=True, timeout=60, check=False
    )
    assert (run.returncode, run.stderr) == (0, "")
    assert "chown -R" in run.stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_cannot_open_store_of_another_user(tmp_path: Path) -> None:
    """Files created by root would be inaccessible to the store's owner."""
    root = tmp_path / "store"
    FileReceiver(root).close()
    os.chown(root / ".zkfence", 65534, 65534)
    with pytest.raises(UnsafeStore, match=r"65534.*chown -R"):
        FileReceiver(root)


def test_asyncio_via_in_threads(store: FileReceiver) -> None:
    async def main() -> None:
        async with in_threads(store) as receiver:
            reports = [await receiver.claim(f"report {number}", stamp(7)) for number in range(5)]
            await asyncio.gather(*(report.write(b"one") for report in reports))
            newer = await receiver.claim("report 0", stamp(8))
            with pytest.raises(StaleToken):
                await reports[0].write(b"late")
            assert await newer.read() == b"one"
            await newer.delete()
            assert await newer.read() is None

    asyncio.run(main())
