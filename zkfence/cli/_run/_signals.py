"""The signals that ``zkfence run`` forwards, and the detection of shutdown requests."""

import math
import signal
import time
from typing import Final

HANDLED: Final = frozenset(signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP})
SUSPENDING: Final = frozenset({signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
_HARMLESS: Final = {signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH, signal.SIGUSR1, signal.SIGUSR2}

# SIGHUP and SIGQUIT terminate some programs, and make others reload or dump their threads. So a signal counts as a
# shutdown request only if the command exits within this many seconds.
_SHUTDOWN_WINDOW: Final[dict[int, float]] = {signal.SIGTERM: math.inf, signal.SIGINT: math.inf, signal.SIGQUIT: 60.0}
_DEFAULT_WINDOW: Final = 5.0


class Shutdown:
    """Tracks shutdown requests during one run of the command."""

    def __init__(self) -> None:
        # Exclude signals that are already ignored, such as SIGHUP under nohup.
        ignored = {each for each in HANDLED if signal.getsignal(each) is signal.SIG_IGN}
        self.signals = HANDLED - SUSPENDING - _HARMLESS - ignored
        self._until = -math.inf

    def record(self, signum: int) -> None:
        if signum in self.signals:
            self._until = max(self._until, time.monotonic() + _SHUTDOWN_WINDOW.get(signum, _DEFAULT_WINDOW))

    def is_requested(self, *, lock_lost: bool = False) -> bool:
        """Return whether a shutdown was requested. The result applies to a command that exits now.

        After a lock loss, only SIGTERM and SIGINT count, because the exit was not caused by the signal.
        """
        return self._until == math.inf if lock_lost else time.monotonic() < self._until
