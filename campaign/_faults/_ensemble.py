"""Faults that target the ZooKeeper servers."""

import random
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.tools.lagging import detour, election_port, quorum_port
from tests.tools.lagging import lagging_follower as lagging
from tests.tools.proxy import PlainLink, Proxy
from zkfence.testing import LocalNode
from zkfence_receivers import Token
from zkfence_receivers.testing import ServerFailed

from .. import _network, _restore
from .._environment import SESSION_TIMEOUT, Environment, group_of


def killed_leader(env: Environment, rng: random.Random) -> Iterator[None]:
    yield from _kill_and_restart(env, rng, env.ensemble.leader())


def killed_follower(env: Environment, rng: random.Random) -> Iterator[None]:
    yield from _kill_and_restart(env, rng, _follower(env, rng))


def paused_leader(env: Environment, rng: random.Random) -> Iterator[None]:
    """Pause the leader until well after a new leader has been elected."""
    yield from _pause_and_resume(env, env.ensemble.leader(), rng.uniform(1.5, 3.0) * SESSION_TIMEOUT)


def paused_follower(env: Environment, rng: random.Random) -> Iterator[None]:
    yield from _pause_and_resume(env, _follower(env, rng), rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)


def paused_ensemble(env: Environment, rng: random.Random) -> Iterator[None]:
    for node in env.ensemble.nodes:
        node.pause()
    env.wait(rng.uniform(0.2, 1.5) * SESSION_TIMEOUT)
    for node in env.ensemble.nodes:
        node.resume()
    yield
    _wait_until_all_serve(env)


def killed_ensemble(env: Environment, rng: random.Random) -> Iterator[None]:
    """Kill all servers and restart them immediately."""
    yield from _outage(env, 0.0)


def long_outage(env: Environment, rng: random.Random) -> Iterator[None]:
    """Kill all servers and restart them after three session timeouts."""
    yield from _outage(env, 3 * SESSION_TIMEOUT)


def rolling_restart(env: Environment, rng: random.Random) -> Iterator[None]:
    """Restart the servers gracefully, one at a time."""
    for node in rng.sample(env.ensemble.nodes, len(env.ensemble.nodes)):
        node.restart()
        _wait_until_serving(node)
    yield


def isolated_follower(env: Environment, rng: random.Random) -> Iterator[None]:
    """Disconnect a follower from the leader. It serves stale reads to workers until it detects the partition."""
    leader, follower = env.ensemble.leader(), _follower(env, rng)
    link = Proxy(f"127.0.0.1:{quorum_port(leader)}", PlainLink)
    with link, detour(follower, leader, link.port):
        _rebalance_workers(env)
        link.hold_traffic()
        yield
        env.wait(rng.uniform(0.5, 2.0) * SESSION_TIMEOUT)
        link.heal()


def lagging_follower(env: Environment, rng: random.Random) -> Iterator[None]:
    """Delay replication to a follower while it continues to keep its workers' sessions alive."""
    with lagging(env.ensemble) as (_, lag):
        _rebalance_workers(env)
        lag.begin()
        env.wait(rng.uniform(0.2, 1.5) * SESSION_TIMEOUT)
        lag.end()
        yield


def cut_off_server(env: Environment, rng: random.Random) -> Iterator[None]:
    """Partition one server, possibly the leader, from the others. Workers stay connected on both sides."""
    node = rng.choice(env.ensemble.nodes)
    _rebalance_workers(env)
    with _network.cut_off(group_of(node.name), (quorum_port(node), election_port(node)), node.port):
        yield
        env.wait(rng.uniform(0.5, 3.0) * SESSION_TIMEOUT)
    _wait_until_all_serve(env)


def vanished_server(env: Environment, rng: random.Random) -> Iterator[None]:
    """Simulate a failed host by dropping all packets to and from one server, including connection attempts."""
    number = rng.randrange(len(env.ensemble.nodes))
    node, links = env.ensemble.nodes[number], [rack[number] for rack in env.racks]
    ports = [quorum_port(node), election_port(node), node.port, *(link.port for link in links)]
    with _network.cut_off(group_of(node.name), ports):
        for link in links:
            link.cut()
        yield
        env.wait(rng.uniform(1.0, 4.0) * SESSION_TIMEOUT)
    _wait_until_all_serve(env)


def restored_ensemble(env: Environment, rng: random.Random) -> Iterator[None]:
    """Restore all servers from an older backup while the workers are running.

    Released locks and expired sessions reappear, and the most recent ones are lost.
    """
    follower = _follower(env, rng)
    with TemporaryDirectory() as folder:
        copy = Path(folder) / "copy"
        follower.kill()
        shutil.copytree(_restore.data_of(follower), copy)
        follower.restart()
        _wait_until_serving(follower)
        env.wait(rng.uniform(0.5, 3.0) * SESSION_TIMEOUT)
        # Leave a margin, because temporary locks keep consuming epochs until the servers are down.
        above = Token.of(_restore.last_epoch(env.ensemble) + 10_000, 0)
        for node in env.ensemble.nodes:
            node.kill()
        _restore.raise_copy(copy, above)
        _restore.restore(env.ensemble, copy, env.folder)
    yield from _start_all(env)


def _follower(env: Environment, rng: random.Random) -> LocalNode:
    leader = env.ensemble.leader()
    return rng.choice([node for node in env.ensemble.nodes if node is not leader])


def _rebalance_workers(env: Environment) -> None:
    """Drop all connections, so that workers reconnect to random servers, including recently restarted ones."""
    for rack in env.racks:
        for link in rack:
            link.cut()


def _kill_and_restart(env: Environment, rng: random.Random, node: LocalNode) -> Iterator[None]:
    node.kill()
    yield
    env.wait(rng.uniform(0.0, 1.5) * SESSION_TIMEOUT)
    node.restart()
    _wait_until_serving(node)


def _pause_and_resume(env: Environment, node: LocalNode, seconds: float) -> Iterator[None]:
    node.pause()
    yield
    env.wait(seconds)
    node.resume()
    _wait_until_all_serve(env)


def _outage(env: Environment, seconds: float) -> Iterator[None]:
    for node in env.ensemble.nodes:
        node.kill()
    env.wait(seconds)
    yield from _start_all(env)


def _start_all(env: Environment) -> Iterator[None]:
    for node in env.ensemble.nodes:
        node.start()
    yield
    for node in env.ensemble.nodes:
        node.wait_until_up()
    _wait_until_all_serve(env)


def _wait_until_all_serve(env: Environment) -> None:
    for node in env.ensemble.nodes:
        _wait_until_serving(node)


def _wait_until_serving(node: LocalNode) -> None:
    """Wait until the server accepts requests. If it hangs, kill and restart it once."""
    try:
        node.wait_until_serving()
    except ServerFailed:
        node.kill()
        node.restart()
        node.wait_until_serving()
