"""Clock faults, which temporarily set wall clocks one hour forward or back."""

import random
from collections.abc import Iterable, Iterator

from .._environment import SESSION_TIMEOUT, Environment


def wrong_worker_clocks(env: Environment, rng: random.Random) -> Iterator[None]:
    """Skew the clocks of half of the workers."""
    yield from _skew_clocks(env, rng, rng.sample(names := list(env.workers.processes), (len(names) + 1) // 2))


def wrong_server_clocks(env: Environment, rng: random.Random) -> Iterator[None]:
    """Skew the clocks of one or more ZooKeeper servers."""
    nodes = env.ensemble.nodes
    yield from _skew_clocks(env, rng, [node.name for node in rng.sample(nodes, rng.randint(1, len(nodes)))])


def wrong_redis_clock(env: Environment, rng: random.Random) -> Iterator[None]:
    yield from _skew_clocks(env, rng, ["redis"])


def wrong_postgres_clock(env: Environment, rng: random.Random) -> Iterator[None]:
    yield from _skew_clocks(env, rng, ["postgres"])


def _skew_clocks(env: Environment, rng: random.Random, names: Iterable[str]) -> Iterator[None]:
    assert env.clocks is not None
    offsets = {name: rng.choice((-1, 1)) for name in names}
    for name, hours in offsets.items():
        env.clocks.set(name, hours)
    yield
    env.wait(rng.uniform(0.5, 2.0) * SESSION_TIMEOUT)
    for name in offsets:
        env.clocks.set(name, 0)
