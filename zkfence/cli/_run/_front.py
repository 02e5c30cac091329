"""The front: the process that the user has started."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
from collections.abc import Callable, Set
from typing import Final

from ..._logging import flush_log, get_logger
from ._processes import adopt_orphans, descendants, reap, signal_each

ENDING: Final = frozenset({signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT})
_PASSED_ON: Final = ENDING | {signal.SIGUSR1, signal.SIGUSR2, signal.SIGCONT, signal.SIGTSTP}
FAILED: Final = 125
_OUTPUT_TIMEOUT: Final = 1.0  # seconds


class Front:
    """Signals are blocked from here on, and waited for: none can come at a wrong moment. Keepers inherit that."""

    def __init__(self) -> None:
        signal.signal(signal.SIGCHLD, lambda *_: None)  # where it is ignored, statuses are lost
        self.heard = {each for each in _PASSED_ON if signal.getsignal(each) is not signal.SIG_IGN}  # as nohup does
        self.heard.add(signal.SIGCHLD)
        self.mask: Set[int] = signal.pthread_sigmask(signal.SIG_BLOCK, self.heard)
        self.told_to_end = False
        self._others = descendants()  # of a shell that has become this process: `sidecar & exec zkfence run …`
        adopt_orphans()

    def attend(self, keep: Callable[[int], int]) -> int:
        """Fork a keeper, and return its exit status. It gets the end of a pipe that is closed when this process is
        gone."""
        alive, lifeline = os.pipe()
        sys.stdout.flush()
        keeper = os.fork()
        if keeper == 0:
            os.close(lifeline)
            _leave_with(lambda: keep(alive))
        os.close(alive)
        try:
            return self._pass_signals_on(keeper)
        finally:
            os.close(lifeline)

    def _pass_signals_on(self, keeper: int) -> int:
        while True:
            signum = signal.sigwait(self.heard)
            if signum == signal.SIGCHLD:
                for pid, status in reap():
                    if pid == keeper and not os.WIFSTOPPED(status):
                        return self._end_after(keeper, status)
                continue
            self.told_to_end |= signum in ENDING
            os.kill(keeper, signum)
            if signum == signal.SIGTSTP:
                self._stop()
                os.kill(keeper, signal.SIGCONT)

    def _stop(self) -> None:
        """Returns when the shell lets us go on; at once where there is none that could."""
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTSTP})
        os.kill(os.getpid(), signal.SIGTSTP)
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTSTP})

    def _end_after(self, keeper: int, status: int) -> int:
        while left := descendants(but=self._others):  # it has not come to that: its session may end at any time
            signal_each(left, signal.SIGKILL)
            list(reap())
        if os.WIFEXITED(status):
            return os.WEXITSTATUS(status)
        tell(f"process {keeper}, which kept the lock, was killed, and the command with it")
        return FAILED


def tell(what: str) -> None:
    """Print a message of the front, or drop it if stderr stays full: the front must keep handling signals, and cannot
    use the logging thread because it forks."""
    with contextlib.suppress(OSError):  # a stream without a file descriptor
        if not select.select([], [sys.stderr], [], _OUTPUT_TIMEOUT)[1]:
            return
    with contextlib.suppress(OSError):  # a terminal or a pipe that nobody has open any more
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
