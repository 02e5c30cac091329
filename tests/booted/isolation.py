"""Running a program in new namespaces and a new cgroup, so that it leaves no process, mount or network link behind."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from tests.tools.pages import ROOT

from .commands import in_cgroup, shell, wait_until

_signals = []
# systemd-nspawn writes to these directories, so it must not see the computer's own.
_MOUNTS = "mount -t tmpfs tmpfs /run; mount -t sysfs sysfs /sys; mount -t cgroup2 cgroup2 /sys/fs/cgroup"


def defer_signals():
    """Let signals take effect only while `run_isolated` waits, so that none can interrupt the cleanup."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _frame: _signals.append(received))


def run_isolated(command, *, online=False, output=None):
    """Return whether ``command`` succeeds. Unless it is ``online``, it starts with an empty network."""
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", "--ipc", "--uts", "--pid", "--kill-child", "--mount-proc"]
    if not online:
        unshare += ["--cgroup", "--net", "sh", "-ec", f'{_MOUNTS}; exec "$@"', "sh"]
    with _new_cgroup() as group:
        process = subprocess.Popen(
            [*in_cgroup(group), *unshare, *command],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            umask=0o022,
            start_new_session=True,
        )
        while process.poll() is None and not _signals:
            time.sleep(0.2)
        process.kill()  # the kernel then kills every process in the namespace
        process.wait()
    if _signals:
        sys.exit(128 + _signals[0])
    return process.returncode == 0


@contextmanager
def _new_cgroup():
    hierarchy = shell("findmnt --first-only --noheadings --types cgroup2 --output TARGET")
    own = re.search("^0::(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)[1]
    group = Path(tempfile.mkdtemp(prefix="zkfence-booted.", dir=hierarchy + own))
    try:
        group.chmod(0o755)
        yield group
    finally:
        wait_until(lambda: "populated 0" in (group / "cgroup.events").read_text(), "all processes have exited")
        for directory, _, _ in os.walk(group, topdown=False):
            Path(directory).rmdir()
