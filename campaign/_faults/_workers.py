"""What happens to workers."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .._environment import SESSION, Environment

_PATIENCE: Final = 60.0  # seconds, until somebody else has written, however bad the times are


def stale_writers(env: Environment, choose: random.Random) -> Iterator[None]:
    """Some are paused between their read and their write, until somebody else has written."""
    sleepers = []
    for _ in range(choose.randint(2, 3)):
        stopped = env.breakpoint.stop_somebody(lambda hit: env.wait_for(hit, _PATIENCE))
        if stopped is None:
            break
        worker = env.workers.processes[stopped.worker]
        worker.pause()
        env.breakpoint.release()
        file = Path(stopped.detail)
        sleepers.append((worker, file, _version(file)))
    yield
    for worker, file, version in sleepers:
        env.wait_for(lambda file=file, version=version: _version(file) != version, _PATIENCE)  # type: ignore[misc]
        worker.resume()


def _version(file: Path) -> int:
    """The control's files are replaced with each write."""
    return file.stat().st_ino if file.exists() else 0


def brief_pause(env: Environment, choose: random.Random) -> Iterator[None]:
    """Below the session's timeout, at any moment."""
    yield from _pause(env, choose, choose.uniform(0.1, 0.6) * SESSION)


def long_pause(env: Environment, choose: random.Random) -> Iterator[None]:
    """Above the session's timeout, at any moment."""
    yield from _pause(env, choose, choose.uniform(1.1, 2.0) * SESSION)


def _pause(env: Environment, choose: random.Random, seconds: float) -> Iterator[None]:
    worker = env.workers.choose_one(choose)
    worker.pause()
    yield
    env.wait(seconds)
    worker.resume()


def killed_worker(env: Environment, choose: random.Random) -> Iterator[None]:
    """SIGKILL: its locks are free when its session has timed out."""
    worker = env.workers.choose_one(choose)
    worker.kill()
    yield
    env.workers.start_one(worker)


def terminated_worker(env: Environment, choose: random.Random) -> Iterator[None]:
    """SIGTERM: it gives its locks back."""
    worker = env.workers.choose_one(choose)
    worker.stop()
    yield
    env.workers.start_one(worker)
