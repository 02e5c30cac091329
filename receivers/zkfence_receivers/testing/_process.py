"""Server processes and their temporary directories, which are cleaned up even if the interpreter is killed.

Exceptions::

    ZkfenceError
    └── LocalServerError
        ├── ServerNotFound   the server is not installed
        └── ServerFailed     the server failed to start, exited unexpectedly or timed out
"""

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

from ._signals import children_of, freeze, has_exited, thaw
from ._wait import wait_until

# Write the PID file before exec, so that the server never runs without the watchdog knowing its PID. If the watchdog
# has already removed the directory, the write fails and the server is not started.
_REGISTER_AND_RUN: Final = 'echo $$ >"$0" && exec "$@"'
_TAIL_LINES: Final = 25
_EXIT_TIMEOUT: Final = 5.0  # seconds to wait for a killed process to exit
_USERS: Final = ("postgres", "nobody")  # the first one that exists is used

# The watchdog reads from a pipe that only this process holds open, and exits when it receives a line. EOF means that
# this process died, so it kills the servers in the PID files, stopping each first so that it cannot fork. A killed
# PostgreSQL leaks a shared memory segment, whose ID is in postmaster.pid. Removing the directory is retried, because a
# dying server may still write a file. (Linux's PR_SET_PDEATHSIG is not a substitute: it fires when the parent *thread*
# exits, and leaves the directory behind.)
_WATCHDOG_SCRIPT: Final = """
read -r _ && exit
for file in "$1"/*/pid; do
    [ -e "$file" ] || continue
    pid=$(cat "$file")
    kill -STOP "$pid"
    if [ -d /proc/self/task ]; then
        children=$(grep -lx "PPid:[[:space:]]*$pid" /proc/[0-9]*/status | cut -d/ -f3)
    else
        children=$(ps -A -o pid=,ppid= | awk -v parent="$pid" '$2 == parent {print $1}')
    fi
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


class ProcessState(enum.Enum):
    RUNNING = "running"
    PAUSED = "paused"
    EXITED = "exited"


class ServerProcess:
    """A server process with a dedicated directory in a workspace, used as its working directory and for its log.

    It runs in a separate session, so Ctrl-C interrupts only the parent, which then cleans up. It can be restarted with
    the same directory and log. Its child processes are paused, resumed and killed with it. Instances are not
    thread-safe and cannot be used after a fork.

    :param user: The user that runs the process and owns its directory. Defaults to the current user.
    :param stop_signal: The signal for a graceful shutdown.
    :param discard_signal: The signal for an immediate shutdown, when the data is no longer needed.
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
            workspace.path.chmod(0o711)  # let the user reach the server's directory
            os.chown(self.folder, user.uid, user.gid)
        self.log = self.folder / "log"
        self._pid_file = self.folder / "pid"
        self._popen: subprocess.Popen[bytes] | None = None
        self._state = ProcessState.EXITED
        self._log_start = 0
        self._owner = os.getpid()
        workspace.add(self)

    @property
    def state(self) -> ProcessState:
        """The current state. Polls the process to detect an unexpected exit."""
        if os.getpid() != self._owner:
            # A forked child is not the server's parent. Its poll() would report an exit and remove the PID file.
            raise ServerFailed(f"{self.name} belongs to process {self._owner}: a forked child cannot control it")
        if self._popen is not None and self._popen.poll() is not None:
            self._mark_exited()
        return self._state

    @property
    def running(self) -> bool:
        """Whether the process exists, even if it is paused."""
        return self.state is not ProcessState.EXITED

    @property
    def pid(self) -> int:
        return self._running_popen().pid

    def start(self, command: Sequence[str | Path]) -> None:
        """Start the process without waiting until it is ready. Raises `ServerFailed` if it is already running."""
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
        self._state = ProcessState.RUNNING

    def wait_until_ready(self, ready: Callable[[int], bool], timeout: float) -> None:
        """Wait until ``ready(pid)`` is true. Raises `ServerFailed` if the process exits first or the wait times out."""
        popen = self._popen
        if popen is None:
            raise ServerFailed(f"{self.name} was not started")
        finished = wait_until(lambda: not self.running or ready(popen.pid), timeout)
        if not self.running:
            raise ServerFailed(f"{self.name} exited with status {popen.returncode}", self.log_tail())
        if not finished:
            raise ServerFailed(f"{self.name} was not ready within {timeout:g} s", self.log_tail())

    def pause(self) -> None:
        """Send SIGSTOP and wait until the process has stopped. Connections stay open but get no response."""
        self._change_state(ProcessState.PAUSED, freeze)
        for child in children_of(self.pid):  # the stopped parent cannot fork any more
            with contextlib.suppress(ProcessLookupError):
                freeze(child)

    def resume(self) -> None:
        """Resume the process with SIGCONT. Has no effect if it is not paused."""
        self._thaw_children()
        self._change_state(ProcessState.RUNNING, thaw)

    def kill(self) -> None:
        """Send SIGKILL, even if the process is paused, and wait for it to exit. Does nothing if it has exited."""
        if self.running:
            popen = self._running_popen()
            popen.send_signal(signal.SIGSTOP)  # prevent new forks while its children are killed
            children = children_of(popen.pid)
            for child in children:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child, signal.SIGKILL)
            popen.kill()
            popen.wait()
            wait_until(lambda: all(map(has_exited, children)), _EXIT_TIMEOUT)
            self._mark_exited()

    def discard(self) -> None:
        """Terminate the process without saving its data, but let it release resources outside its directory."""
        if self.running and self._discard_signal is not signal.SIGKILL:
            popen = self._running_popen()
            self._thaw_children()
            popen.send_signal(self._discard_signal)
            popen.send_signal(signal.SIGCONT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                popen.wait(_EXIT_TIMEOUT)
        self.kill()

    def stop(self, timeout: float = 10.0) -> None:
        """Shut down the process gracefully, even if it is paused. Kill it after ``timeout`` seconds."""
        if not self.running:
            return
        popen = self._running_popen()
        self._thaw_children()
        popen.send_signal(self._stop_signal)
        popen.send_signal(signal.SIGCONT)  # sent last, so that a paused process exits as soon as it resumes
        try:
            popen.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
        self._mark_exited()

    def log_tail(self) -> str:
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            return b"\n".join(log.read().splitlines()[-_TAIL_LINES:]).decode(errors="replace")

    def _change_state(self, state: ProcessState, change: Callable[[int], None]) -> None:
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

    def _mark_exited(self) -> None:
        # The PID may now be reused, so the watchdog must not kill it.
        self._pid_file.unlink(missing_ok=True)
        self._state = ProcessState.EXITED


class Workspace:
    """A temporary directory and the server processes that run in it.

    `close` kills the processes and removes the directory, and is also called at interpreter exit. After SIGKILL,
    SIGTERM or ``os._exit``, a watchdog shell process cleans up instead, unless it was killed too.

    To have files outside the workspace removed as well, list them, one per line, in a file named ``litter`` in the
    server's directory.

    A workspace belongs to the process that created it. A forked child neither closes it nor keeps it alive.
    """

    def __init__(self, kind: str) -> None:
        self._processes: list[ServerProcess] = []
        # Resolve symbolic links, to match the paths that servers report.
        self.path = Path(tempfile.mkdtemp(prefix=f"zkfence-{kind}-")).resolve()
        try:
            self._watchdog = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHDOG_SCRIPT, "zkfence-guard", str(self.path)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"PATH": os.defpath},  # a test may have changed PATH
                start_new_session=True,
            )
        except BaseException:
            shutil.rmtree(self.path)
            raise
        atexit.register(self.close)
        _open_workspaces.add(self)

    def add(self, process: ServerProcess) -> None:
        self._processes.append(process)

    def close(self) -> None:
        """Kill the processes and remove the directory. Does nothing if already closed, or in a forked child."""
        if self not in _open_workspaces:
            return
        # The data is about to be deleted, so skip the slow graceful shutdown.
        for process in self._processes:
            process.discard()
        for listed in self.path.glob("*/litter"):
            for path in listed.read_text().splitlines():
                Path(path).unlink(missing_ok=True)
        shutil.rmtree(self.path, ignore_errors=True)
        self._stop_watchdog()
        _open_workspaces.discard(self)
        atexit.unregister(self.close)

    def _stop_watchdog(self) -> None:
        assert self._watchdog.stdin is not None
        with contextlib.suppress(BrokenPipeError), self._watchdog.stdin as pipe:
            pipe.write(b"dismissed\n")
        self._watchdog.wait()

    def _close_watchdog_pipe(self) -> None:
        # If a forked child kept the pipe open, the watchdog would not see EOF when the parent dies.
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.close()


_open_workspaces: weakref.WeakSet[Workspace] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for workspace in list(_open_workspaces):
        workspace._close_watchdog_pipe()
    _open_workspaces.clear()


os.register_at_fork(after_in_child=_after_fork_in_child)


@dataclass(frozen=True, slots=True)
class User:
    name: str
    uid: int
    gid: int

    def popen_options(self) -> dict[str, Any]:
        return {"user": self.uid, "group": self.gid, "extra_groups": []}


def unprivileged_user(requested: str | None) -> User | None:
    """Return the user for a server that cannot run as root, or ``None`` if the current user is not root.

    ``requested`` overrides the default user names. Raises `ServerFailed` if the user does not exist.
    """
    if os.geteuid() != 0:
        return None
    for name in (requested,) if requested else _USERS:
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            continue
        return User(entry.pw_name, entry.pw_uid, entry.pw_gid)
    raise ServerFailed(f"this server cannot run as root, and there is no user {requested or ' or '.join(_USERS)!r}")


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
