"""What a command starts, and its certain end."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import shutil
import signal
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Set
from pathlib import Path
from typing import Final, NoReturn

NOT_STARTED: Final = 126
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_FIRST_ARGUMENT: Final = 45  # of the fields in /proc/self/stat behind the name: where the arguments begin in memory


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def adopt_orphans() -> None:
    """Become the parent of every process below whose own parent ends, so that none gets out of sight (Linux)."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def rename(name: str, title: str) -> None:
    """What ``ps`` shows, and what ``killall`` and ``pkill -f`` look for (Linux)."""
    if sys.platform == "linux":
        Path("/proc/self/comm").write_text(name)
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        start, end = map(int, fields[_FIRST_ARGUMENT : _FIRST_ARGUMENT + 2])
        ctypes.memmove(start, title.encode()[: end - start - 1].ljust(end - start, b"\0"), end - start)


def inherited_pipes() -> list[int]:
    """The pipes and sockets that the command inherits, except stderr, which is needed for messages."""
    found = []
    for entry in Path("/dev/fd").glob("*"):
        with contextlib.suppress(OSError):  # the descriptor of this listing
            if (fd := int(entry.name)) != 2 and os.get_inheritable(fd) and (entry.is_fifo() or entry.is_socket()):
                found.append(fd)
    return found


def disconnect(pipes: Iterable[int]) -> None:
    """Drop this process's copies, so that the other end notices when the command closes its own."""
    null = os.open(os.devnull, os.O_RDWR)
    for fd in pipes:
        os.dup2(null, fd)
    os.close(null)


def reap() -> Iterator[tuple[int, int]]:
    """The children that have ended or stopped since the last call, each with its status as ``os.waitpid`` gives it."""
    with contextlib.suppress(ChildProcessError):
        while (found := os.waitpid(-1, os.WNOHANG | os.WUNTRACED)) != (0, 0):
            yield found


def descendants(but: Set[int] = frozenset()) -> set[int]:
    """All processes that this one has started, and they in turn, without those of ``but`` and theirs; also what has
    ended and was not waited for. Nobody where there is no ``/proc``."""
    children = defaultdict(set)
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            parent = entry.read_text(errors="replace").rpartition(")")[2].split()[1]
            children[int(parent)].add(int(entry.parent.name))
    found, unseen = set[int](), {os.getpid()}
    while unseen:
        unseen = set[int]().union(*(children[pid] for pid in unseen)) - but
        found |= unseen
    return found


def running_names() -> list[str]:
    """Reap the children that have exited, and return the distinct program names of the remaining descendants."""
    list(reap())
    names = set()
    for pid in descendants():
        with contextlib.suppress(OSError):  # it has just exited
            names.add(Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return sorted(names)


def signal_each(pids: Iterable[int], signum: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


class Command:
    """The command's process, which begins as a fork that waits until the lock is held: a process that has threads by
    then could not fork safely.

    It leads a process group of its own, and is killed when this process is (Linux).
    """

    def __init__(self, words: list[str], mask: Iterable[int]) -> None:
        """``mask``: the signals that the command is to have blocked."""
        go, self._go = os.pipe()
        self.pid = os.fork()
        if self.pid == 0:
            os.close(self._go)
            _wait_and_become(words, go, mask)
        os.close(go)
        with contextlib.suppress(PermissionError):  # it has done so itself, and is the command already
            os.setpgid(self.pid, self.pid)

    def start(self, environment: dict[str, str]) -> None:
        with contextlib.suppress(BrokenPipeError), os.fdopen(self._go, "w") as pipe:  # somebody has killed it
            json.dump(environment, pipe)

    def send(self, signum: int) -> None:
        """To the whole group, as a terminal does."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signum)

    def send_to_all(self, signum: int) -> bool:
        """To the group, and to what its processes have started outside of it. ``False``: nobody is left."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signum)
            if sys.platform != "linux":
                return True
        everybody = descendants()
        signal_each((pid for pid in everybody if _group_of(pid) != self.pid), signum)
        return bool(everybody)


def _group_of(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return None


def _wait_and_become(words: list[str], go: int, mask: Iterable[int]) -> NoReturn:
    try:
        os.setpgid(0, 0)
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        with os.fdopen(go) as pipe:
            environment = pipe.read()
        if not environment:  # the lock was not granted
            os._exit(0)
        variables = json.loads(environment)
        os.environ.update(variables)
        if "LISTEN_PID" in variables:  # newer systemd versions also name the front in this optional variable
            os.environ.pop("LISTEN_PIDFDID", None)
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
            signal.signal(signum, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _execute(words)
    except OSError as error:
        sys.stderr.write(f"zkfence: {words[0]!r} could not be started: {error.strerror}\n")
        sys.stderr.flush()
    finally:
        os._exit(NOT_STARTED)


def _execute(words: list[str]) -> None:
    try:
        os.execvp(words[0], words)  # noqa: S606  # it has no shell on purpose
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        # A script without a first line that says what runs it. Shells do the same.
        os.execv("/bin/sh", ["sh", shutil.which(words[0]) or words[0], *words[1:]])  # noqa: S606
