"""Network faults between workers and ZooKeeper. Each affects one group of workers."""

import random
from collections.abc import Iterator

from tests.tools.proxy import CREATE2, DELETE, MULTI, of

from .. import _network
from .._environment import SESSION_TIMEOUT, Environment, ProxyGroup


def cut_links(env: Environment, rng: random.Random) -> Iterator[None]:
    """Close the connections and allow immediate reconnection."""
    for link in rng.choice(env.racks):
        link.cut()
    yield


def refused_links(env: Environment, rng: random.Random) -> Iterator[None]:
    """Close the connections and temporarily refuse new ones."""
    rack = rng.choice(env.racks)
    for link in rack:
        link.refuse()
    yield from _heal_after(env, rack, rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)


def half_open_links(env: Environment, rng: random.Random) -> Iterator[None]:
    """Keep the connections open but stop forwarding data."""
    rack = rng.choice(env.racks)
    for link in rack:
        link.hold_traffic()
    yield from _heal_after(env, rack, rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)


def lost_requests(env: Environment, rng: random.Random) -> Iterator[None]:
    """Hold back requests and deliver them later. Responses are not affected."""
    rack = rng.choice(env.racks)
    for link in rack:
        link.to_server.hold()
    yield from _heal_after(env, rack, rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)


def late_replies(env: Environment, rng: random.Random) -> Iterator[None]:
    """Hold back responses and deliver them later. Requests are not affected."""
    rack = rng.choice(env.racks)
    for link in rack:
        link.to_client.hold()
    yield from _heal_after(env, rack, rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)


def lost_reply(env: Environment, rng: random.Random) -> Iterator[None]:
    """Close the connection after a create, delete or multi request was applied but before its response arrives."""
    chosen = of(rng.choice((CREATE2, DELETE, MULTI)))
    injections = [link.lose_reply(chosen) for link in rng.choice(env.racks)]
    env.wait_for(lambda: any(injection.done.is_set() for injection in injections), SESSION_TIMEOUT)
    yield


def lossy_links(env: Environment, rng: random.Random) -> Iterator[None]:
    """Drop 30% of the packets in both directions, causing TCP retransmissions with backoff."""
    ports = _ports(rng.choice(env.racks))
    at_random = "numgen random mod 100 < 30"
    with _network.drop_packets(f"tcp dport {ports} {at_random}", f"tcp sport {ports} {at_random}"):
        env.wait(rng.uniform(0.5, 2.0) * SESSION_TIMEOUT)
    yield


def silent_links(env: Environment, rng: random.Random) -> Iterator[None]:
    """Drop all packets in one direction, including SYN and FIN. TCP retransmits pending data afterwards."""
    ports = _ports(rng.choice(env.racks))
    with _network.drop_packets(f"tcp {rng.choice(('dport', 'sport'))} {ports}"):
        env.wait(rng.uniform(0.2, 2.0) * SESSION_TIMEOUT)
    yield


def _ports(rack: ProxyGroup) -> str:
    return f"{{ {', '.join(str(link.port) for link in rack)} }}"


def _heal_after(env: Environment, rack: ProxyGroup, seconds: float) -> Iterator[None]:
    env.wait(seconds)
    for link in rack:
        link.heal()
    yield
