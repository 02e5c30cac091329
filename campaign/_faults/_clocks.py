"""Clock faults, which temporarily set wall clocks one hour forward or back."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator

from .._environment import SESSION, Environment


def wrong_worker_clocks(env: Environment, choose: random.Random) -> Iterator[None]:
    """Skew the clocks of half of the workers."""
    yield from _wrong(env, choose, choose.sample(names := list(env.workers.processes), (len(names) + 1) // 2))


def wrong_server_clocks(env: Environment, choose: random.Random) -> Iterator[None]:
    """Skew the clocks of one or more ZooKeeper servers."""
    nodes = env.ensemble.nodes
    yield from _wrong(env, choose, [node.name for node in choose.sample(nodes, choose.randint(1, len(nodes)))])


def wrong_redis_clock(env: Environment, choose: random.Random) -> Iterator[None]:
    yield from _wrong(env, choose, ["redis"])


def wrong_postgres_clock(env: Environment, choose: random.Random) -> Iterator[None]:
    yield from _wrong(env, choose, ["postgres"])


def _wrong(env: Environment, choose: random.Random, names: Iterable[str]) -> Iterator[None]:
    assert env.clocks is not None
    wrong = {name: choose.choice((-1, 1)) for name in names}
    for name, hours in wrong.items():
        env.clocks.set(name, hours)
    yield
    env.wait(choose.uniform(0.5, 2.0) * SESSION)
    for name in wrong:
        env.clocks.set(name, 0)
