"""Faults that target the worker processes."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .._environment import SESSION, Environment

_PATIENCE: Final = 60.0  # seconds; long enough for another worker to write despite concurrent faults


def stale_writers(env: Environment, choose: random.Random) -> Iterator[None]:
    """Pause two or three workers between their read and their write, until another worker has written."""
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
    """Return the inode number, which identifies a version because each write replaces the file."""
    return file.stat().st_ino if file.exists() else 0


def brief_pause(env: Environment, choose: random.Random) -> Iterator[None]:
    """Pause a worker for less than the session timeout."""
    yield from _pause(env, choose, choose.uniform(0.1, 0.6) * SESSION)


def long_pause(env: Environment, choose: random.Random) -> Iterator[None]:
    """Pause a worker for longer than the session timeout."""
    yield from _pause(env, choose, choose.uniform(1.1, 2.0) * SESSION)


def _pause(env: Environment, choose: random.Random, seconds: float) -> Iterator[None]:
    worker = env.workers.choose_one(choose)
    worker.pause()
    yield
    env.wait(seconds)
    worker.resume()


def killed_worker(env: Environment, choose: random.Random) -> Iterator[None]:
    """Send SIGKILL to a worker. Its locks are released when its session expires."""
    worker = env.workers.choose_one(choose)
    worker.kill()
    yield
    env.workers.start_one(worker)


def terminated_worker(env: Environment, choose: random.Random) -> Iterator[None]:
    """Send SIGTERM to a worker, which releases its locks before exiting."""
    worker = env.workers.choose_one(choose)
    worker.stop()
    yield
    env.workers.start_one(worker)
