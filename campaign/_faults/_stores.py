"""Faults that target the stores."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

from zkfence_receivers.testing._server import LocalServer

from .._environment import SESSION, Environment


def killed_redis(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.redis is not None
    yield from _killed(env, choose, env.redis)


def killed_postgres(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.postgres is not None
    yield from _killed(env, choose, env.postgres)


def killed_mariadb(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.mariadb is not None
    yield from _killed(env, choose, env.mariadb)


def killed_gateway(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.gateway is not None
    yield from _killed(env, choose, env.gateway)


def paused_redis(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.redis is not None
    yield from _paused(env, choose, env.redis)


def paused_postgres(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.postgres is not None
    yield from _paused(env, choose, env.postgres)


def paused_mariadb(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.mariadb is not None
    yield from _paused(env, choose, env.mariadb)


def paused_gateway(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.gateway is not None
    yield from _paused(env, choose, env.gateway)


def full_disk(env: Environment, choose: random.Random) -> Iterator[None]:
    assert env.disk is not None
    ballast = env.disk / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 4096)
    env.wait(choose.uniform(0.1, 1.0) * SESSION)
    ballast.unlink()
    yield


def _killed(env: Environment, choose: random.Random, server: LocalServer) -> Iterator[None]:
    server.kill()
    env.wait(choose.uniform(0.0, 0.5) * SESSION)
    server.restart()
    yield


def _paused(env: Environment, choose: random.Random, server: LocalServer) -> Iterator[None]:
    server.pause()
    env.wait(choose.uniform(0.1, 1.0) * SESSION)
    server.resume()
    yield
