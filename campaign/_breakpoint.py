"""A cross-process breakpoint that stops a worker between its read and its write, to provoke a stale write."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from zkfence_receivers.testing._wait import wait_until

_POLL_INTERVAL: Final = 0.001
_REPORT_TIMEOUT: Final = 10.0  # seconds for a worker that hit the breakpoint to report it


class StoppedWorker(NamedTuple):
    """A worker that is blocked until `Breakpoint.release`. ``detail`` is the value it passed to `Breakpoint.reach`."""

    worker: str
    detail: str


class Breakpoint:
    """A breakpoint signalled through files in a shared directory. It stops only the first worker that reaches it."""

    def __init__(self, folder: Path, name: str = "breakpoint") -> None:
        self._set = folder / f"{name}-is-set"
        self._hit = folder / f"{name}-was-hit"

    def reach(self, worker: str, detail: str, on_stop: Callable[[], None] = lambda: None) -> None:
        """Block until released if the breakpoint is set. Called by workers."""
        try:
            self._set.unlink()
        except FileNotFoundError:
            return
        on_stop()
        draft = self._hit.with_suffix(f".{worker}")
        draft.write_text(f"{worker}\n{detail}")
        draft.rename(self._hit)
        while self._hit.exists():
            time.sleep(_POLL_INTERVAL)

    def stop_next_worker(self, wait_for: Callable[[Callable[[], bool]], object]) -> StoppedWorker | None:
        """Set the breakpoint and return the worker that hits it, or ``None`` if ``wait_for`` times out."""
        self._set.touch()
        wait_for(self._hit.exists)
        try:
            self._set.unlink()
        except FileNotFoundError:  # a worker hit the breakpoint, possibly just now
            wait_until(self._hit.exists, _REPORT_TIMEOUT, every=_POLL_INTERVAL)
            return StoppedWorker(*self._hit.read_text().splitlines())
        return None

    def release(self) -> None:
        """Release the stopped worker. If its process is paused, it continues when resumed."""
        self._hit.unlink()
