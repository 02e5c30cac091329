"""One local server process, and the temporary folder that goes with it, however the interpreter ends.

What can go wrong::

    ZkfenceError
    └── LocalServerError
        ├── ServerNotFound   the machine has no such server; the message says what to install
        └── ServerFailed     it did not start, ended by itself or did not answer in time; has the log's tail
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zkfence_receivers.words import ZkfenceError

from ._signals import children_of, freeze, has_ended, thaw
from ._wait import wait_until

# The process registers itself before it becomes the server: there is no moment at which it runs and the guard of the
# workspace does not know of it. Where the guard was faster, the folder is gone and nothing is started.
_REGISTER_AND_RUN: Final = 'echo $$ >"$0" && exec "$@"'
_TAIL_LINES: Final = 25
_PATIENCE: Final = 5.0  # seconds, for what was killed to be gone
_HARMLESS: Final = ("postgres", "nobody")  # the first that the machine has

# Waits on a pipe whose other end only our process holds. A line: dismissed. End of file: our process is gone.
# The servers are killed by the pids that they have written themselves, and a dying one may still write a file. Some are
# several processes: the first one is stopped, so that it starts no further one, and the others go before it.
# A killed PostgreSQL leaves a segment of shared memory behind, outside of its folder; a file of it has the number.
# (Linux's PR_SET_PDEATHSIG is no substitute: it fires when the *thread* that started a server ends, and leaves the
# folder behind.)
_GUARD: Final = """
read -r _ && exit
for file in "$1"/*/pid; do
    [ -e "$file" ] || continue
    pid=$(cat "$file")
    kill -STOP "$pid"
    children=$(cat /proc/"$pid"/task/*/children || ps -A -o pid=,ppid= | awk -v parent="$pid" '$2 == parent {print $1}')
    kill -KILL $children "$pid"
done
for file in "$1"/*/litter; do
    [ -e "$file" ] && while read -r path; do rm -f "$path"; done <"$file"
done
for lock in "$1"/*/data/postmaster.pid; do
    [ -e "$lock" ] && ipcrm -m "$(sed -n '7s/.* //p' "$lock")"
done
for attempt in 1 2 3 4 5; do
    rm -rf "$1" && exit
    sleep 1
done
"""


class State(enum.Enum):
    """What a process is doing."""

    RUNNING = "running"
    PAUSED = "paused"
    ENDED = "ended"


class ServerProcess:
    """A server process with a folder of its own inside a workspace: where it runs, and where its log goes.

    It runs in its own session, so that a terminal's Ctrl-C reaches us and not it: we clean up. It may be started
    again after it has ended; folder and log stay. Not to be shared by threads, and not controlled by a fork of ours.

    The processes that it has started itself are paused, resumed and killed with it.

    :param user: whose process it is, where it must not be ours; the folder is that user's then.
    :param stop_signal: what makes it end in an orderly way.
    :param discard_signal: what makes it end at once when nobody needs its data any more.
    """

    def __init__(
        self,
        workspace: Workspace,
        name: str,
        *,
        user: User | None = None,
        stop_signal: signal.Signals = signal.SIGTERM,
        discard_signal: signal.Signals = signal.SIGKILL,
    ) -> None:
        self.name = name
        self.folder = workspace.path / name
        self.folder.mkdir()
        self._user = user
        self._stop_signal = stop_signal
        self._discard_signal = discard_signal
        if user is not None:
            workspace.path.chmod(0o711)  # on the way to its own folder
            os.chown(self.folder, user.uid, user.gid)
        self.log = self.folder / "log"
        self._pid_file = self.folder / "pid"
        self._popen: subprocess.Popen[bytes] | None = None
        self._state = State.ENDED
        self._log_start = 0
        self._owner = os.getpid()
        workspace.add(self)

    @property
    def state(self) -> State:
        """What it is doing now; a process that ended by itself is noticed here."""
        if os.getpid() != self._owner:
            # To a fork, which is not its parent, it looks as if it had ended: its pid would be forgotten.
            raise ServerFailed(f"{self.name} belongs to process {self._owner}: a forked child cannot control it")
        if self._popen is not None and self._popen.poll() is not None:
            self._ended()
        return self._state

    @property
    def running(self) -> bool:
        """Whether there is a process, paused or not."""
        return self.state is not State.ENDED

    @property
    def pid(self) -> int:
        """Its process id. Raises `ServerFailed` where it is not running."""
        return self._running_popen().pid

    def start(self, command: Sequence[str | Path]) -> None:
        """Start it; it is not ready yet. Raises `ServerFailed` where it is already running."""
        if self.running:
            raise ServerFailed(f"{self.name} is already running")
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self._popen = subprocess.Popen(
                ["/bin/sh", "-c", _REGISTER_AND_RUN, self._pid_file, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self.folder,
                start_new_session=True,
                **({} if self._user is None else self._user.popen_options()),
            )
        self._state = State.RUNNING

    def wait_until_ready(self, ready: Callable[[int], bool], timeout: float) -> None:
        """Wait until ``ready``, which is given the pid, says so. Raises `ServerFailed` where the process ends before,
        or time is up.
        """
        popen = self._popen
        if popen is None:
            raise ServerFailed(f"{self.name} was not started")
        wait_until(lambda: not self.running or ready(popen.pid), timeout)
        if not self.running:
            raise ServerFailed(f"{self.name} exited with status {popen.returncode}", self.log_tail())
        if not ready(popen.pid):
            raise ServerFailed(f"{self.name} was not ready within {timeout:g} s", self.log_tail())

    def pause(self) -> None:
        """Stop it in its tracks (SIGSTOP): connections stay open and nobody answers. Returns when it stands still."""
        self._put(State.PAUSED, freeze)
        for child in children_of(self.pid):  # it starts no further one now
            with contextlib.suppress(ProcessLookupError):
                freeze(child)

    def resume(self) -> None:
        """Let a paused one go on (SIGCONT); one that is not paused does not mind."""
        self._thaw_children()
        self._put(State.RUNNING, thaw)

    def kill(self) -> None:
        """End it without warning (SIGKILL), paused or not, and wait for its end. One that has ended is left alone."""
        if self.running:
            popen = self._running_popen()
            popen.send_signal(signal.SIGSTOP)  # it starts no further child
            children = children_of(popen.pid)
            for child in children:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child, signal.SIGKILL)
            popen.kill()
            popen.wait()
            wait_until(lambda: all(map(has_ended, children)), _PATIENCE)
            self._ended()

    def discard(self) -> None:
        """End it for good: nothing is left to be saved, but perhaps something outside of its folder to be removed."""
        if self.running and self._discard_signal is not signal.SIGKILL:
            popen = self._running_popen()
            self._thaw_children()
            popen.send_signal(self._discard_signal)
            popen.send_signal(signal.SIGCONT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                popen.wait(_PATIENCE)
        self.kill()

    def stop(self, timeout: float = 10.0) -> None:
        """End it in an orderly way, after ``timeout`` seconds by force. A paused one is resumed first."""
        if not self.running:
            return
        popen = self._running_popen()
        self._thaw_children()
        popen.send_signal(self._stop_signal)
        popen.send_signal(signal.SIGCONT)  # the second, so that it wakes to its end
        try:
            popen.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._ended()

    def log_tail(self) -> str:
        """The last lines that it has logged since its last start."""
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            return b"\n".join(log.read().splitlines()[-_TAIL_LINES:]).decode(errors="replace")

    def _put(self, state: State, change: Callable[[int], None]) -> None:
        try:
            change(self._running_popen().pid)
        except ProcessLookupError:
            raise ServerFailed(f"{self.name} has exited", self.log_tail()) from None
        self._state = state

    def _thaw_children(self) -> None:
        for child in children_of(self.pid):
            with contextlib.suppress(ProcessLookupError):
                thaw(child)

    def _running_popen(self) -> subprocess.Popen[bytes]:
        if not self.running:
            raise ServerFailed(f"{self.name} is not running")
        assert self._popen is not None
        return self._popen

    def _ended(self) -> None:
        # Its pid may belong to another process from now on.
        self._pid_file.unlink(missing_ok=True)
        self._state = State.ENDED


class Workspace:
    """A temporary folder, and the server processes that live in it.

    `close` kills the processes and removes the folder. An interpreter that ends without it does the same at its exit,
    before it is gone. Where there is no orderly exit (SIGKILL, SIGTERM, ``os._exit``) a guard does it a moment later: a
    small shell that waits for the end of our process. Only if that is killed together with us something is left.

    A server that leaves files outside of the folder has them listed in a file ``litter`` of its own folder, one a line:
    they are removed too.

    It belongs to the process that made it: a fork of that process neither closes it nor keeps it open.
    """

    def __init__(self, kind: str) -> None:
        self._processes: list[ServerProcess] = []
        # Resolved, because a server names its folder without symbolic links.
        self.path = Path(tempfile.mkdtemp(prefix=f"zkfence-{kind}-")).resolve()
        try:
            self._guard = subprocess.Popen(
                ["/bin/sh", "-c", _GUARD, "zkfence-guard", str(self.path)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": os.defpath},  # whatever PATH a test has set
                start_new_session=True,
            )
        except BaseException:
            shutil.rmtree(self.path)
            raise
        atexit.register(self.close)
        _open_workspaces.add(self)

    def add(self, process: ServerProcess) -> None:
        """Let ``process`` end with this folder."""
        self._processes.append(process)

    def close(self) -> None:
        """Kill the processes and remove the folder. A second call, or one in a fork of our process, does nothing."""
        if self not in _open_workspaces:
            return
        # Nothing is left to be saved, so there is no point in a slow, orderly end.
        for process in self._processes:
            process.discard()
        for listed in self.path.glob("*/litter"):
            for path in listed.read_text().splitlines():
                Path(path).unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)
        self._dismiss_guard()
        _open_workspaces.discard(self)
        atexit.unregister(self.close)

    def _dismiss_guard(self) -> None:
        assert self._guard.stdin is not None
        with contextlib.suppress(BrokenPipeError), self._guard.stdin as pipe:
            pipe.write(b"dismissed\n")
        self._guard.wait()

    def _leave_to_parent(self) -> None:
        # A fork that held the pipe open would keep the guard waiting after our end.
        assert self._guard.stdin is not None
        self._guard.stdin.close()


_open_workspaces: weakref.WeakSet[Workspace] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for workspace in list(_open_workspaces):
        workspace._leave_to_parent()
    _open_workspaces.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)


@dataclass(frozen=True, slots=True)
class User:
    """Somebody else than us."""

    name: str
    uid: int
    gid: int

    def popen_options(self) -> dict[str, Any]:
        """What makes `subprocess` run something as this user, with nothing of our own groups."""
        return {"user": self.uid, "group": self.gid, "extra_groups": []}


def unprivileged_user(asked: str | None) -> User | None:
    """For a server that refuses to run as root: ``None`` where we are not root, so that it can be ours.

    ``asked`` is the name to be used where we are root. Raises `ServerFailed` where there is nobody.
    """
    if os.geteuid() != 0:
        return None
    for name in (asked,) if asked else _HARMLESS:
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        return User(entry.pw_name, entry.pw_uid, entry.pw_gid)
    raise ServerFailed(f"this server cannot run as root, and there is no user {asked or ' or '.join(_HARMLESS)!r}")


class LocalServerError(ZkfenceError):
    """Base class for errors raised by local servers."""


class ServerNotFound(LocalServerError):
    """The server, or Java, is not installed. The message includes installation instructions."""


class ServerFailed(LocalServerError):
    """A server failed to start, exited unexpectedly or timed out. ``log`` contains the last lines of its log."""

    def __init__(self, message: str, log: str = "") -> None:
        super().__init__(f"{message}\n--- last lines of the server log:\n{log}" if log else message)
        self.log = log

    @property
    def port_was_taken(self) -> bool:
        """Whether a port was already in use, in which case a retry with other ports may succeed."""
        return "address already in use" in self.log.lower()
