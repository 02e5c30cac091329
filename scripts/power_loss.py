"""Test that acknowledged tokens and writes survive a power loss: ``python scripts/power_loss.py [ROUNDS]``.

Each store runs under load on a separate ext4 file system on a loop device, and acknowledgements are logged elsewhere.
The file system is shut down with EXT4_IOC_SHUTDOWN without flushing its journal, as in xfstests, so data that was not
fsynced is lost. It is then remounted, which replays the journal, and checked. Control stores that do not fsync get the
same treatment; the run is inconclusive unless each of them loses data. Mounts, loop devices and images are removed at
the end.

Requires Linux, root, redis-server, mkfs.ext4 and losetup. Exits with 0 if only the control stores lost data.
"""

import contextlib
import fcntl
import functools
import gc
import os
import random
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "receivers")]

from tests.kill_stores.tools.controls import CONTROLS  # noqa: E402
from tests.kill_stores.tools.history import History, check  # noqa: E402
from tests.kill_stores.tools.killing import HEADER, Outcome, Writers  # noqa: E402
from tests.kill_stores.tools.store import Store  # noqa: E402
from tests.kill_stores.tools.stores import STORES  # noqa: E402

STORE_NAMES: Final = ("files", "files with sidecars", "sqlite", "redis")
SHUTDOWN: Final = (2 << 30) | (4 << 16) | (ord("X") << 8) | 125  # _IOR('X', 125, __u32)
IN_PRIVATE_NAMESPACE: Final = "ZKFENCE_POWER_LOSS"
NO_LOG_FLUSH: Final = 2
SIZE: Final = "192M"

log = functools.partial(print, flush=True)


class Disk:
    """An ext4 file system on a loop device."""

    def __init__(self, folder: Path) -> None:
        self._image = folder / "disk.img"
        self.mount_point = folder / "mnt"
        self.mount_point.mkdir()
        run("truncate", "-s", SIZE, self._image)
        run("mkfs.ext4", "-q", "-F", self._image)
        self._device = run("losetup", "--find", "--show", self._image)
        self._mounted = False
        try:
            self.mount()
        except BaseException:
            self.close()
            raise

    def mount(self) -> None:
        run("mount", "-t", "ext4", self._device, self.mount_point)
        self._mounted = True

    def lose_power(self) -> None:
        mount_point = os.open(self.mount_point, os.O_RDONLY)
        try:
            fcntl.ioctl(mount_point, SHUTDOWN, struct.pack("=I", NO_LOG_FLUSH))
        finally:
            os.close(mount_point)

    def unmount(self) -> None:
        deadline = time.monotonic() + 30
        while self._mounted:
            gc.collect()  # close files leaked by a failed attempt to open a damaged store
            try:
                run("umount", self.mount_point)
                self._mounted = False
            except subprocess.CalledProcessError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)
        # Wait until the kernel releases the file system. Remounting earlier would reuse the shut-down instance.
        while Path("/sys/fs/ext4", Path(self._device).name).exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self._device} is still mounted somewhere else")
            time.sleep(0.1)

    def close(self) -> None:
        self.unmount()
        run("losetup", "--detach", self._device)
        self._image.unlink()


class StoreUnderTest:
    """A store on a dedicated disk, with its writer processes."""

    def __init__(self, name: str, make: Callable[[Path], Store], folder: Path, *, control: bool = False) -> None:
        self._control = control
        self.outcome = Outcome(name)
        self._stack = contextlib.ExitStack()
        folder.mkdir()
        with self._stack:
            self._disk = Disk(folder)
            self._stack.callback(self._disk.close)
            self._store = make(self._disk.mount_point)
            self._stack.callback(self._store.close)
            self._store.start()
            self._load = self._store.load()
            with closing(self._load.open()):  # opening the store initializes it
                pass
            self._history = History(folder / "logs")
            self._writers = Writers(self._load, self._history.folder)
            self._stack.callback(self._writers.kill)
            self._stack = self._stack.pop_all()

    def load(self) -> None:
        self._writers.start()
        self._writers.wait_for_work(self._history)

    def lose_power(self) -> None:
        # Freeze the writers first, as a real power loss would. An fdatasync in progress during the shutdown may return
        # 0 for lost data (observed with strace on Linux 6.18), and no writer may acknowledge that.
        self._writers.freeze()
        self._disk.lose_power()
        self._writers.kill()
        self._store.kill()
        self._disk.unmount()
        self._disk.mount()

    def verify(self) -> None:
        """Restart the store and record any violations."""
        outcome, history = self.outcome, self._history
        outcome.kills += 1
        try:
            self._store.restart()
            with closing(self._load.open()) as receiver:
                found = check(receiver, history, self._store.journal, timeout=2.0)
        except Exception as error:  # any failure to reopen the store counts as data loss
            found = [f"it cannot be opened any more: {error!r}"]
        outcome.violations += found
        if not self._control:
            for violation in found:
                log(f"  {outcome.store}: {violation}")
        counts = history.count
        outcome.acknowledged, outcome.refused, outcome.unknown = counts["="], counts["!"], counts["?"]

    def close(self) -> None:
        self._stack.close()


def slug(name: str, number: int) -> str:
    """Return a directory name without spaces, which redis.conf would treat as separators."""
    return f"{name.replace(',', '').replace(' ', '-')}-{number}"


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def lose_power_once(subject: StoreUnderTest, seconds: float) -> None:
    subject.load()
    time.sleep(seconds)  # cut the power at a random time
    subject.lose_power()
    subject.verify()


def interrupt(signum: int, frame: object) -> None:
    """Raise `KeyboardInterrupt` once and ignore later signals, so that cleanup and its subprocesses can finish."""
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, signal.SIG_IGN)
    raise KeyboardInterrupt


def main(rounds: int) -> int:
    if sys.platform != "linux" or os.geteuid() != 0:
        log("This mounts file systems on loop devices and shuts them down: it needs Linux, and root.")
        return 2
    if IN_PRIVATE_NAMESPACE not in os.environ:
        # Use a private namespace. Otherwise, any mount namespace created during the run would keep copies of our
        # mounts.
        command = ["unshare", "--mount", "--propagation", "private", sys.executable, __file__, str(rounds)]
        os.execvpe(command[0], command, {**os.environ, IN_PRIVATE_NAMESPACE: "yes"})  # noqa: S606
    for each in (signal.SIGINT, signal.SIGTERM):
        signal.signal(each, interrupt)
    log(f"POWER LOSS: {rounds} rounds on {len(STORE_NAMES) + len(CONTROLS)} ext4 file systems on loop devices.")
    rng = random.Random(rounds)  # noqa: S311  # not used for security
    folder = Path(tempfile.mkdtemp(prefix="zkfence-power-"))
    controls = {name: Outcome(name) for name in CONTROLS}
    try:
        with contextlib.ExitStack() as stack:
            opened: list[StoreUnderTest] = []
            for name in STORE_NAMES:
                subject = StoreUnderTest(name, STORES[name], folder / slug(name, 0))
                stack.callback(subject.close)
                opened.append(subject)
            for number in range(rounds):
                for subject in opened:
                    lose_power_once(subject, rng.uniform(0.0, 0.5))
                for name, make in CONTROLS.items():
                    # Recreate the control store in each round, because its earlier losses are permanent.
                    with closing(StoreUnderTest(name, make, folder / slug(name, number), control=True)) as control:
                        lose_power_once(control, rng.uniform(0.0, 0.5))
                        controls[name].add(control.outcome)
                violation_count = sum(len(subject.outcome.violations) for subject in opened)
                lost = sum(len(outcome.violations) for outcome in controls.values())
                log(f"round {number + 1}: {violation_count} violations; the controls lost something {lost} times")
            outcomes = [subject.outcome for subject in opened]
    finally:
        if not any((mount_point / "mnt").is_mount() for mount_point in folder.glob("*")):
            shutil.rmtree(folder)
    log(HEADER)
    for outcome in (*outcomes, *controls.values()):
        log(outcome)
    violations = sum(len(outcome.violations) for outcome in outcomes)
    survivors = [name for name, outcome in controls.items() if not outcome.violations]
    if survivors:
        log(f"VOID: {', '.join(survivors)} lost nothing, so this run proves nothing.")
    return 1 if violations or survivors else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if len(sys.argv) > 1 else 10))
