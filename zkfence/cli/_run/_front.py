"""The launcher: the process that the user starts. It forks the supervisor and forwards signals to it."""

from __future__ import annotations

import contextlib
import mmap
import os
import select
import signal
import sys
import time
from collections.abc import Callable, Set
from enum import IntEnum
from typing import Final

from ..._logging import flush_log, get_logger
from ._processes import adopt_orphans, descendants, disconnect, inherited_pipes, reap, signal_each
from ._signals import HANDLED, SUSPENDING, Shutdown

FAILED: Final = 125
_RESUME_DELAY: Final = 0.1  # seconds; a command that stops again immediately must not cause a busy loop
_OUTPUT_TIMEOUT: Final = 1.0  # seconds


class Turn(IntEnum):
    """The progress of the current supervisor."""

    WAITING = 0
    STARTED = 1
    MISCONFIGURED = 2  # a restart would fail in the same way


class Front:
    """The launcher process. It blocks signals and receives them with ``sigwait``; supervisors inherit the mask."""

    def __init__(self) -> None:
        signal.signal(signal.SIGCHLD, lambda *_: None)  # if SIGCHLD were ignored, exit statuses would be lost
        self.mask: Set[int] = signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
        self.pipes = inherited_pipes()
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if stream is None:  # closed: reserve the descriptor, or stray output could go to a socket
                os.open(os.devnull, os.O_RDWR)
        self.pid = os.getpid()
        self._command_runs = mmap.mmap(-1, 1)  # shared with the supervisor
        self._turn = mmap.mmap(-1, 1)
        self._others = descendants()  # inherited through exec, as in `sidecar & exec zkfence run …`
        adopt_orphans()

    @property
    def turn(self) -> Turn:
        return Turn(self._turn[0])

    @turn.setter
    def turn(self, turn: Turn) -> None:
        self._turn[0] = turn

    def attend(self, keep: Callable[[int], int], *, restart: bool) -> int:
        """Run ``supervise`` in a forked supervisor process, and return its exit status.

        ``supervise`` receives the read end of a pipe that reaches EOF when this process exits.
        """
        self.shutdown = Shutdown()
        self._command_runs[0] = False
        self.turn = Turn.WAITING
        alive, lifeline = os.pipe()
        keeper = os.fork()
        if keeper == 0:
            os.close(lifeline)
            _leave_with(lambda: keep(alive))
        os.close(alive)
        if not restart:  # a restarted command needs the pipes
            disconnect(self.pipes)
        try:
            return self._pass_signals_on(keeper)
        finally:
            os.close(lifeline)

    def report(self, *, running: bool) -> None:
        """Notify the launcher that the command has started, stopped or resumed. Called in the supervisor."""
        self._command_runs[0] = running
        signal_each([self.pid], signal.SIGCHLD)

    def _pass_signals_on(self, keeper: int) -> int:
        job_control: int = signal.SIGCONT  # the most recent job control signal
        while True:
            signum = signal.sigwait(HANDLED)
            if signum == signal.SIGCHLD:
                for pid, status in reap():
                    if pid == keeper and not os.WIFSTOPPED(status):
                        return self._end_after(keeper, status)
            else:
                self.shutdown.note(signum)
                os.kill(keeper, signum)
            if signum in SUSPENDING or signum == signal.SIGCONT:
                job_control = signum
            if job_control in SUSPENDING and not self._command_runs[0]:  # the command may catch the signal
                self._suspend(job_control)
                job_control = signal.SIGCONT

    def _suspend(self, signum: int) -> None:
        """Stop this process. Returns with SIGCONT pending, which then resumes the command."""
        if signal.SIGCONT not in signal.sigpending():
            os.kill(self.pid, signum)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signum})
            signal.pthread_sigmask(signal.SIG_BLOCK, {signum})
        if signal.SIGCONT not in signal.sigpending():  # the kernel does not stop a job that no shell could resume
            time.sleep(_RESUME_DELAY)
            os.kill(self.pid, signal.SIGCONT)

    def _end_after(self, keeper: int, status: int) -> int:
        while left := descendants(but=self._others):  # kill survivors, because the lock may pass on at any time
            signal_each(left, signal.SIGKILL)
            list(reap())
        if os.WIFEXITED(status):
            return os.WEXITSTATUS(status)
        tell(f"the process that held the lock (PID {keeper}) was killed, so the command was killed too")
        return FAILED


def tell(what: str) -> None:
    """Print a launcher message, or drop it if stderr stays full.

    The launcher must keep handling signals, and cannot use the logging thread because it forks.
    """
    with contextlib.suppress(OSError, TypeError):  # None, or a stream without a file descriptor
        if not select.select([], [sys.stderr], [], _OUTPUT_TIMEOUT)[1]:
            return
    with contextlib.suppress(OSError, AttributeError):  # stderr is closed, or is a broken pipe
        sys.stderr.write(f"zkfence: {what}\n")


def _leave_with(status: Callable[[], int]) -> None:
    """Call ``main`` in a forked child and exit with its result, without running the parent's exit handlers."""
    left = FAILED
    try:
        left = status()
    except BaseException:
        get_logger().exception("the process that holds the lock failed")
    finally:
        flush_log(_OUTPUT_TIMEOUT)
        os._exit(left)
