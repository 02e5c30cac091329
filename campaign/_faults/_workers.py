"""Faults that target the worker processes."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .._environment import SESSION_TIMEOUT, Environment

_TIMEOUT: Final = 60.0  # seconds; long enough for another worker to write despite concurrent faults


def stale_writers(env: Environment, rng: random.Random) -> Iterator[None]:
    """Pause two or three workers between their read and their write, until another worker has written."""
    paused = []
    for _ in range(rng.randint(2, 3)):
        stopped = env.breakpoint.stop_next_worker(lambda hit: env.wait_for(hit, _TIMEOUT))
        if stopped is None:
            break
        worker = env.workers.processes[stopped.worker]
        worker.pause()
        env.breakpoint.release()
        file = Path(stopped.detail)
        paused.append((worker, file, _version(file)))
    yield
    for worker, file, version in paused:
        env.wait_for(lambda file=file, version=version: _version(file) != version, _TIMEOUT)  # type: ignore[misc]
        worker.resume()


def _version(file: Path) -> int:
    """Return the inode number, which identifies a version because each write replaces the file."""
    return file.stat().st_ino if file.exists() else 0


def brief_pause(env: Environment, rng: random.Random) -> Iterator[None]:
    """Pause a worker for less than the session timeout."""
    yield from _pause(env, rng, rng.uniform(0.1, 0.6) * SESSION_TIMEOUT)


def long_pause(env: Environment, rng: random.Random) -> Iterator[None]:
    """Pause a worker for longer than the session timeout."""
    yield from _pause(env, rng, rng.uniform(1.1, 2.0) * SESSION_TIMEOUT)


def _pause(env: Environment, rng: random.Random, seconds: float) -> Iterator[None]:
    worker = env.workers.choose_one(rng)
    worker.pause()
    yield
    env.wait(seconds)
    worker.resume()


def killed_worker(env: Environment, rng: random.Random) -> Iterator[None]:
    """Send SIGKILL to a worker. Its locks are released when its session expires."""
    worker = env.workers.choose_one(rng)
    worker.kill()
    yield
    env.workers.start_one(worker)


def terminated_worker(env: Environment, rng: random.Random) -> Iterator[None]:
    """Send SIGTERM to a worker, which releases its locks before exiting."""
    worker = env.workers.choose_one(rng)
    worker.stop()
    yield
    env.workers.start_one(worker)
