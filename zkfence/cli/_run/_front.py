"""The front: the process that the user has started."""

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
    """How far a keeper has come."""

    WAITING = 0
    STARTED = 1
    MISCONFIGURED = 2  # another turn would fail in the same way


class Front:
    """Signals are blocked from here on, and waited for: none can come at a wrong moment. Keepers inherit that."""

    def __init__(self) -> None:
        signal.signal(signal.SIGCHLD, lambda *_: None)  # where it is ignored, statuses are lost
        self.mask: Set[int] = signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED)
        self.pipes = inherited_pipes()
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if stream is None:  # closed: reserve its number, or stray output could end up in a connection
                os.open(os.devnull, os.O_RDWR)
        self.pid = os.getpid()
        self._command_runs = mmap.mmap(-1, 1)  # shared with the keeper
        self._turn = mmap.mmap(-1, 1)
        self._others = descendants()  # of a shell that has become this process: `sidecar & exec zkfence run …`
        adopt_orphans()

    @property
    def turn(self) -> Turn:
        return Turn(self._turn[0])

    @turn.setter
    def turn(self, turn: Turn) -> None:
        self._turn[0] = turn

    def attend(self, keep: Callable[[int], int], *, restart: bool) -> int:
        """Fork a keeper, and return its exit status. It gets the end of a pipe that is closed when this process is
        gone."""
        self.shutdown = Shutdown()
        self._command_runs[0] = False
        self.turn = Turn.WAITING
        alive, lifeline = os.pipe()
        keeper = os.fork()
        if keeper == 0:
            os.close(lifeline)
            _leave_with(lambda: keep(alive))
        os.close(alive)
        if not restart:  # otherwise the next command needs them
            disconnect(self.pipes)
        try:
            return self._pass_signals_on(keeper)
        finally:
            os.close(lifeline)

    def report(self, *, running: bool) -> None:
        """Called in the keeper when the command starts, stops or resumes."""
        self._command_runs[0] = running
        signal_each([self.pid], signal.SIGCHLD)

    def _pass_signals_on(self, keeper: int) -> int:
        job_control: int = signal.SIGCONT  # the latest such signal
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
            if job_control in SUSPENDING and not self._command_runs[0]:  # the command may handle or ignore it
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
        while left := descendants(but=self._others):  # it has not come to that: its session may end at any time
            signal_each(left, signal.SIGKILL)
            list(reap())
        if os.WIFEXITED(status):
            return os.WEXITSTATUS(status)
        tell(f"the process that held the lock (PID {keeper}) was killed, so the command was killed too")
        return FAILED


def tell(what: str) -> None:
    """Print a message of the front, or drop it if stderr stays full: the front must keep handling signals, and cannot
    use the logging thread because it forks."""
    with contextlib.suppress(OSError, TypeError):  # None, or a stream without a file descriptor
        if not select.select([], [sys.stderr], [], _OUTPUT_TIMEOUT)[1]:
            return
    with contextlib.suppress(OSError, AttributeError):  # closed at either end
        sys.stderr.write(f"zkfence: {what}\n")


def _leave_with(status: Callable[[], int]) -> None:
    """End a fork: what its parent has prepared for its own end is not run."""
    left = FAILED
    try:
        left = status()
    except BaseException:
        get_logger().exception("the process that holds the lock failed")
    finally:
        flush_log(_OUTPUT_TIMEOUT)
        os._exit(left)
