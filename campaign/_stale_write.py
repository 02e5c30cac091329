"""Stops a worker between its read and its write, so that its write can be made a stale one."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from zkfence_receivers.testing._wait import wait_until

_EVERY: Final = 0.001
_PATIENCE: Final = 10.0  # for a worker that has reached it to say so


class StoppedWorker(NamedTuple):
    """A worker that goes on only after `Breakpoint.release`. ``detail``: what it passed to `Breakpoint.reach`."""

    worker: str
    detail: str


class Breakpoint:
    """Both sides know its folder. It stops one worker at a time: whoever comes first."""

    def __init__(self, folder: Path, name: str = "breakpoint") -> None:
        self._set = folder / f"{name}-is-set"
        self._hit = folder / f"{name}-was-hit"

    def reach(self, worker: str, detail: str, on_stop: Callable[[], None] = lambda: None) -> None:
        """For workers."""
        try:
            self._set.unlink()
        except FileNotFoundError:
            return
        on_stop()
        draft = self._hit.with_suffix(f".{worker}")
        draft.write_text(f"{worker}\n{detail}")
        draft.rename(self._hit)
        while self._hit.exists():
            time.sleep(_EVERY)

    def stop_somebody(self, wait_for: Callable[[Callable[[], bool]], object]) -> StoppedWorker | None:
        """For the nemesis. ``wait_for`` waits for a condition as long as it likes; ``None`` where nobody came by."""
        self._set.touch()
        wait_for(self._hit.exists)
        try:
            self._set.unlink()
        except FileNotFoundError:  # somebody has reached it, perhaps in the last moment
            wait_until(self._hit.exists, _PATIENCE, every=_EVERY)
            return StoppedWorker(*self._hit.read_text().splitlines())
        return None

    def release(self) -> None:
        """A worker that was paused meanwhile goes on when it is resumed."""
        self._hit.unlink()
