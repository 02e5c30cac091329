"""Faults that target the workers running the application workloads."""

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from .._breakpoint import Breakpoint
from .._environment import SESSION_TIMEOUT, Environment
from .._programs import LIMITED, UNFENCED, program_of
from .._programs._journal import Journal

_TIMEOUT: Final = 60.0  # seconds; longer than any outage


def overtaken_programs(env: Environment, rng: random.Random) -> Iterator[None]:
    """Stop each program's lock holder in the middle of a job until the next holder has written."""
    with ThreadPoolExecutor(len(env.programs)) as threads:
        list(threads.map(partial(_overtake, env), env.programs))
    yield


def _overtake(env: Environment, program: str) -> None:
    breakpoint = Breakpoint(Path(env.worker_options.folder), program)
    stopped = breakpoint.stop_next_worker(lambda hit: env.wait_for(hit, _TIMEOUT))
    if stopped is None:
        return
    worker = env.program_workers.processes[stopped.worker]
    if program not in {UNFENCED, LIMITED}:  # they are disconnected from ZooKeeper, or reach max_hold, instead
        worker.pause()
    env.wait_for(Journal(env.folder, program).expect_success(above=int(stopped.detail)), _TIMEOUT)
    # Depending on the random delay, the worker may or may not have detected the lost lock when it continues.
    worker.resume()
    env.wait(random.choice((0.0, 0.2)))  # noqa: S311
    breakpoint.release()


def paused_programs(env: Environment, rng: random.Random) -> Iterator[None]:
    """Pause half of the workers for a random time, which may exceed the session timeout."""
    env.program_workers.restart_crashed()
    workers = [each for name, each in env.program_workers.processes.items() if program_of(name) != UNFENCED]
    paused = rng.sample(workers, len(workers) // 2)
    for worker in paused:
        worker.pause()
    yield
    env.wait(rng.uniform(0.3, 2.0) * SESSION_TIMEOUT)
    for worker in paused:
        worker.resume()


def killed_program(env: Environment, rng: random.Random) -> Iterator[None]:
    """Send SIGKILL to a worker and its direct children, then restart it."""
    worker = env.program_workers.choose_one(rng)
    worker.kill()
    yield
    env.program_workers.start_one(worker)
