"""Faults for the workers that run users' programs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from .._environment import SESSION, Environment
from .._programs import UNFENCED, program_of
from .._programs._journal import Journal
from .._stale_write import Breakpoint

_TIMEOUT: Final = 60.0  # seconds; longer than any outage


def overtaken_programs(env: Environment, choose: random.Random) -> Iterator[None]:
    """Each program's holder is held back in the middle of a job until its successor has written."""
    with ThreadPoolExecutor(len(env.programs)) as threads:
        list(threads.map(partial(_overtake, env), env.programs))
    yield


def _overtake(env: Environment, program: str) -> None:
    breakpoint = Breakpoint(Path(env.worker_options.folder), program)
    stopped = breakpoint.stop_somebody(lambda hit: env.wait_for(hit, _TIMEOUT))
    if stopped is None:
        return
    worker = env.program_workers.processes[stopped.worker]
    if program != UNFENCED:  # that one cuts its links to ZooKeeper instead
        worker.pause()
    env.wait_for(Journal(env.folder, program).expect_success(above=int(stopped.detail)), _TIMEOUT)
    # Depending on this delay, the worker has or has not noticed the loss when it continues.
    worker.resume()
    env.wait(random.choice((0.0, 0.2)))  # noqa: S311
    breakpoint.release()


def paused_programs(env: Environment, choose: random.Random) -> Iterator[None]:
    """Half of the workers, at any moment, for less or more than a session timeout."""
    env.program_workers.restart_crashed()
    workers = [each for name, each in env.program_workers.processes.items() if program_of(name) != UNFENCED]
    paused = choose.sample(workers, len(workers) // 2)
    for worker in paused:
        worker.pause()
    yield
    env.wait(choose.uniform(0.3, 2.0) * SESSION)
    for worker in paused:
        worker.resume()


def killed_program(env: Environment, choose: random.Random) -> Iterator[None]:
    """SIGKILL for a worker and its direct children."""
    worker = env.program_workers.choose_one(choose)
    worker.kill()
    yield
    env.program_workers.start_one(worker)
