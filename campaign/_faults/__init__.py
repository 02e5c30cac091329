"""The faults that the campaign injects.

Each fault is a generator. It injects the fault, yields once the workers are able to recover, and then restores the
original state. Long faults end early when the campaign finishes.
"""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from .._environment import Environment
from . import _clocks, _ensemble, _links, _programs, _stores, _workers

type Fault = Callable[[Environment, random.Random], Iterator[None]]


class Lane(NamedTuple):
    """The faults injected by one thread, with a random pause of up to ``max_gap`` seconds before each."""

    max_gap: float
    faults: tuple[Fault, ...]


LANES: Final[Mapping[str, Lane]] = {
    "workers": Lane(
        1.0,
        (
            _workers.stale_writers,
            _workers.killed_worker,
            _workers.stale_writers,  # listed several times because it is the main test of fencing
            _workers.brief_pause,
            _workers.stale_writers,
            _workers.terminated_worker,
            _workers.stale_writers,
            _workers.long_pause,
        ),
    ),
    "programs": Lane(
        4.0,
        (
            _programs.overtaken_programs,
            _programs.paused_programs,
            _programs.overtaken_programs,
            _programs.killed_program,
        ),
    ),
    "links": Lane(
        12.0,
        (
            _links.cut_links,
            _links.refused_links,
            _links.half_open_links,
            _links.lost_requests,
            _links.late_replies,
            _links.lost_reply,
            _links.lossy_links,
            _links.silent_links,
        ),
    ),
    "ensemble": Lane(
        20.0,
        (
            _ensemble.killed_leader,
            _ensemble.killed_follower,
            _ensemble.killed_ensemble,
            _ensemble.paused_leader,
            _ensemble.paused_follower,
            _ensemble.paused_ensemble,
            _ensemble.rolling_restart,
            _ensemble.long_outage,
            _ensemble.isolated_follower,
            _ensemble.lagging_follower,
            _ensemble.cut_off_server,
            _ensemble.vanished_server,
            _ensemble.restored_ensemble,
        ),
    ),
    "stores": Lane(
        12.0,
        (
            _stores.killed_redis,
            _stores.killed_postgres,
            _stores.killed_mariadb,
            _stores.killed_gateway,
            _stores.paused_redis,
            _stores.paused_postgres,
            _stores.paused_mariadb,
            _stores.paused_gateway,
            _stores.full_disk,
        ),
    ),
    "clocks": Lane(
        12.0,
        (
            _clocks.wrong_worker_clocks,
            _clocks.wrong_server_clocks,
            _clocks.wrong_redis_clock,
            _clocks.wrong_postgres_clock,
        ),
    ),
}
"""The groups of faults, by name. Each group runs in a separate thread, so faults from different groups can overlap."""


def name_of(fault: Fault) -> str:
    return fault.__name__.replace("_", " ")


def skip_reason(fault: Fault, env: Environment) -> str | None:
    """Return the reason why the environment cannot run ``fault``, or ``None`` if it can."""
    redis, postgres = (env.redis, "no such store"), (env.postgres, "no such store")
    mariadb, gateway = (env.mariadb, "no such store"), (env.gateway, "no such store")
    programs = env.programs or None, "no programs"
    clocks = env.clocks, "needs Linux and a C compiler"
    packets = env.loses_packets or None, "needs root, a separate network namespace and nftables"
    needed: dict[Fault, Sequence[tuple[object, str]]] = {
        **{each: [programs] for each in LANES["programs"].faults},
        _stores.killed_redis: [redis],
        _stores.paused_redis: [redis],
        _stores.killed_postgres: [postgres],
        _stores.paused_postgres: [postgres],
        _stores.killed_mariadb: [mariadb],
        _stores.paused_mariadb: [mariadb],
        _stores.killed_gateway: [gateway],
        _stores.paused_gateway: [gateway],
        _stores.full_disk: [(env.disk, "needs root, and a small disk among the stores")],
        _links.lossy_links: [packets],
        _links.silent_links: [packets],
        _ensemble.cut_off_server: [packets],
        _ensemble.vanished_server: [packets],
        _clocks.wrong_worker_clocks: [clocks],
        _clocks.wrong_server_clocks: [clocks],
        _clocks.wrong_redis_clock: [redis, clocks],
        _clocks.wrong_postgres_clock: [postgres, clocks],
    }
    return next((reason for requirement, reason in needed.get(fault, ()) if requirement is None), None)
