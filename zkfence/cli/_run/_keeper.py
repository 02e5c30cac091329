"""The supervisor: holds the lock, and terminates the command before another client can acquire it."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from enum import Enum, auto
from queue import Empty, SimpleQueue
from typing import Final

from zkfence_receivers.words import ZkfenceError

from ..._errors import LockTimeout, MissingChroot, NotConnected
from ..._logging import get_logger
from ..._signals import Closer
from ._front import FAILED, Front, Turn
from ._hold import Hold, Wish
from ._processes import Command, adopt_orphans, descendants, disconnect, reap, rename, running_names, signal_each
from ._signals import HANDLED, SUSPENDING
from ._systemd import Watchdog, handed_over
from ._terminal import Terminal

_log: Final = get_logger()  # never write to stderr here: the command may have filled the pipe

LOST: Final = 123
NOT_GRANTED: Final = 124

# Fractions of the session timeout. A healthy lease has about half of it left, which also covers short outages.
_TO_TIDY_UP: Final = 0.1  # between SIGTERM and SIGKILL
_TO_DIE: Final = 0.05  # between SIGKILL and the end of the lease
_BACKGROUND_GRACE: Final = 5.0  # seconds for the command's children to finish after it has exited
_CLOSING: Final = 2.0  # seconds to close the session if the lock was not granted
_AGAIN: Final = 0.05  # seconds
_STUBBORN: Final = 100  # SIGKILL attempts before an error is logged


class _Event(Enum):
    FRONT_ENDED = auto()
    LOST = auto()


class _Ended(Exception):
    """The run ended before the command started. ``args[0]`` is the exit status."""


def _safe_for(hold: Hold) -> float:
    """Return the seconds until the command must be terminated, unless a heartbeat extends the lease."""
    return hold.grant.remaining() - hold.session_timeout * (_TO_TIDY_UP + _TO_DIE)


class Keeper:
    """One run of the command: acquires the lock, runs the command and releases the lock."""

    def __init__(self, words: list[str], front: Front, front_is_alive: int) -> None:
        """``launcher_pipe`` is a file descriptor that reaches EOF when the launcher exits."""
        group = os.getpgrp()
        os.setpgid(0, 0)  # terminal signals must go to the launcher and must not stop this process
        rename("lock-keeper", f"keeper of a lock for {words[0]}")  # survive `killall zkfence`
        adopt_orphans()
        self._command = Command(words, front.mask)
        self._terminal = Terminal(self._command, group)
        self._front = front
        self._watchdog = Watchdog(front.pid)
        self._suspended = False
        self._front_is_alive = front_is_alive
        self._events: SimpleQueue[int | _Event | Hold | BaseException] = SimpleQueue()

    def run(self, wish: Wish, *, pause: float) -> int:
        """Wait ``delay`` seconds, run the command under the lock, and return the exit status."""
        for source in (self._hear_signals, self._hear_front):
            threading.Thread(target=source, daemon=True).start()
        try:
            self._pause(pause)
            hold = self._await_hold(wish)
        except _Ended as ended:
            Closer().close_sessions(within=_CLOSING)
            return int(ended.args[0])
        try:
            status = self._attend(hold, wish)
        finally:  # kill the command before an unexpected error is reported
            self._watchdog.command_runs = False
            self._end_everybody(hold)
        self._terminal.take_back()
        if status is not None and status != 128 + signal.SIGINT:  # Ctrl-C may have reached only the command
            self._hold_until(hold, hold.acquired_at + wish.hold_at_least)
        try:
            hold.close(answered=status is not None and _safe_for(hold) > 0)
        except ZkfenceError as error:  # closing the session has freed the lock anyway
            _log.error("%s: %s", type(error).__name__, error)
        return LOST if status is None else status

    # --- event sources --------------------------------------------------------------------------------------------

    def _hear_signals(self) -> None:
        while True:
            self._front.shutdown.note(signum := signal.sigwait(HANDLED))
            self._events.put(signum)

    def _hear_front(self) -> None:
        os.read(self._front_is_alive, 1)
        self._front.shutdown.note(signal.SIGTERM)
        self._events.put(_Event.FRONT_ENDED)

    def _acquire(self, wish: Wish) -> None:
        try:
            self._events.put(Hold(wish))
        except BaseException as error:
            self._events.put(error)

    def _next(self, within: float | None) -> int | _Event | Hold | BaseException | None:
        try:
            return self._events.get(timeout=None if within is None else max(within, 0))
        except Empty:
            return None

    # --- before the grant -----------------------------------------------------------------------------------------

    def _pause(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self._check(self._next(left))

    def _await_hold(self, wish: Wish) -> Hold:
        while True:
            threading.Thread(target=self._acquire, args=(wish,), daemon=True).start()
            while not isinstance(event := self._next(None), Hold):
                self._check(event)
            if not self._suspended:
                return event
            event.close(answered=True)  # a stopped job must neither start its command nor block other hosts
            while self._suspended:
                self._check(self._next(None))

    def _check(self, event: object) -> None:
        """Handle an event while waiting for the lock. Raise `_Aborted` if it ends the wait."""
        if event is _Event.FRONT_ENDED:
            raise _Ended(FAILED)
        if isinstance(event, int) and event in self._front.shutdown.signals:
            raise _Ended(128 + event)
        if isinstance(event, int) and event in {*SUSPENDING, signal.SIGCONT}:
            self._suspended = event in SUSPENDING
        if isinstance(event, LockTimeout) and not isinstance(event, NotConnected):
            if event.timeout:  # stay silent with --no-wait: a busy lock is expected, and cron emails any output
                _log.error("%s", event)
            raise _Ended(NOT_GRANTED)
        if isinstance(event, MissingChroot):
            self._front.turn = Turn.MISCONFIGURED
        if isinstance(event, BaseException):
            _log.error("%s: %s", type(event).__name__, event)
            raise _Ended(FAILED)

    # --- while the lock is held -----------------------------------------------------------------------------------

    def _attend(self, hold: Hold, wish: Wish) -> int | None:
        """Start the command, and wait until it exits or must be terminated. Returns ``None`` if the lock is lost."""
        hold.grant.on_lost(lambda _: self._events.put(_Event.LOST))
        disconnect(self._front.pipes)
        if _safe_for(hold) > 0:  # a slow claim may have used up the lease
            self._front.turn = Turn.STARTED
            self._front.report(running=True)
            self._watchdog.command_runs = True
            self._command.start(hold.environment | handed_over(self._front.pid, self._command.pid))
        while (left := _safe_for(hold)) > 0:
            for pid, status in reap():
                if pid == self._command.pid and os.WIFSIGNALED(status):
                    return 128 + os.WTERMSIG(status)
                if pid == self._command.pid and os.WIFEXITED(status):
                    return self._await_background(hold, os.WEXITSTATUS(status))
                if pid == self._command.pid:
                    self._front.report(running=self._terminal.stopped(os.WSTOPSIG(status)))
            event = self._next(left)
            if event is _Event.FRONT_ENDED:
                return FAILED
            if isinstance(event, int) and event != signal.SIGCHLD:
                self._forward(event, main_only=wish.signal_main_only)
        _log.error("lock %r is lost or about to expire: terminating the command", hold.grant.lock_name)
        return None

    def _forward(self, signum: int, *, main_only: bool) -> None:
        from_keyboard = signum == signal.SIGTSTP or (signum == signal.SIGINT and self._terminal.is_foreground())
        if signum == signal.SIGCONT:
            self._front.report(running=True)
            self._terminal.go_on()
        elif main_only and not from_keyboard:
            signal_each([self._command.pid], signum)
        else:
            self._command.send(signum)

    def _await_background(self, hold: Hold, status: int) -> int | None:
        """Wait for background processes, such as the ``gzip`` of ``exec > >(gzip > log)``, which shells do not wait
        for. Return the command's ``status``, unless a shutdown or the loss of the lock interrupts them.
        """
        if self._front.shutdown.is_requested():
            return status
        self._hold_until(hold, time.monotonic() + _BACKGROUND_GRACE, done=lambda: not running_names())
        if not (names := running_names()):
            return status
        _log.warning(
            "terminating %s, which outlived the command: any output may be incomplete. Make the command wait for its "
            "background processes or stop them",
            ", ".join(names),
        )
        if _safe_for(hold) <= 0:
            return None
        return 128 + signal.SIGTERM if self._front.shutdown.is_requested() else status

    def _hold_until(self, hold: Hold, end: float, done: Callable[[], bool] = lambda: False) -> None:
        """Keep the lock after the command has exited."""
        while not (self._front.shutdown.is_requested() or done()):
            if (left := min(end - time.monotonic(), _safe_for(hold))) <= 0:
                return
            self._next(left)

    def _end_everybody(self, hold: Hold) -> None:
        """Terminate the command and all its descendants, and wait until they have exited."""
        timeout = hold.session_timeout
        tidy_until = time.monotonic() + timeout * _TO_TIDY_UP
        self._command.send_to_all(signal.SIGTERM)
        self._command.send_to_all(signal.SIGCONT)  # a stopped process cannot handle SIGTERM
        killed = 0
        while True:
            list(reap())
            left = min(tidy_until - time.monotonic(), hold.grant.remaining() - timeout * _TO_DIE)
            if not self._command.send_to_all(signal.SIGKILL if left <= 0 else 0):
                return
            killed += left <= 0
            if killed == _STUBBORN:
                _log.error("cannot kill processes %s: they may belong to another user", sorted(descendants()))
            self._next(left if left > 0 else _AGAIN)
