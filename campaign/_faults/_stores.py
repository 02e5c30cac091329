"""Faults that target the stores."""

import contextlib
import random
from collections.abc import Iterator

from zkfence_receivers.testing._server import LocalServer

from .._environment import SESSION_TIMEOUT, Environment


def killed_redis(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.redis is not None
    yield from _kill_and_restart(env, rng, env.redis)


def killed_postgres(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.postgres is not None
    yield from _kill_and_restart(env, rng, env.postgres)


def killed_mariadb(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.mariadb is not None
    yield from _kill_and_restart(env, rng, env.mariadb)


def killed_gateway(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.gateway is not None
    yield from _kill_and_restart(env, rng, env.gateway)


def paused_redis(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.redis is not None
    yield from _pause_and_resume(env, rng, env.redis)


def paused_postgres(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.postgres is not None
    yield from _pause_and_resume(env, rng, env.postgres)


def paused_mariadb(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.mariadb is not None
    yield from _pause_and_resume(env, rng, env.mariadb)


def paused_gateway(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.gateway is not None
    yield from _pause_and_resume(env, rng, env.gateway)


def full_disk(env: Environment, rng: random.Random) -> Iterator[None]:
    assert env.disk is not None
    ballast = env.disk / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 4096)
    env.wait(rng.uniform(0.1, 1.0) * SESSION_TIMEOUT)
    ballast.unlink()
    yield


def _kill_and_restart(env: Environment, rng: random.Random, server: LocalServer) -> Iterator[None]:
    server.kill()
    env.wait(rng.uniform(0.0, 0.5) * SESSION_TIMEOUT)
    server.restart()
    yield


def _pause_and_resume(env: Environment, rng: random.Random, server: LocalServer) -> Iterator[None]:
    server.pause()
    env.wait(rng.uniform(0.1, 1.0) * SESSION_TIMEOUT)
    server.resume()
    yield
