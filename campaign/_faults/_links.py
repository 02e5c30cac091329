"""Network faults between workers and ZooKeeper. Each affects one group of workers."""

from __future__ import annotations

import random
from collections.abc import Iterator

from tests.tools.proxy import CREATE2, DELETE, MULTI, of

from .. import _network
from .._environment import SESSION, Environment, Rack


def cut_links(env: Environment, choose: random.Random) -> Iterator[None]:
    """Close the connections and allow immediate reconnection."""
    for link in choose.choice(env.racks):
        link.cut()
    yield


def refused_links(env: Environment, choose: random.Random) -> Iterator[None]:
    """Close the connections and temporarily refuse new ones."""
    rack = choose.choice(env.racks)
    for link in rack:
        link.refuse()
    yield from _healed(env, rack, choose.uniform(0.2, 2.0) * SESSION)


def half_open_links(env: Environment, choose: random.Random) -> Iterator[None]:
    """Keep the connections open but stop forwarding data."""
    rack = choose.choice(env.racks)
    for link in rack:
        link.go_deaf()
    yield from _healed(env, rack, choose.uniform(0.2, 2.0) * SESSION)


def lost_requests(env: Environment, choose: random.Random) -> Iterator[None]:
    """Hold back requests and deliver them later. Responses are not affected."""
    rack = choose.choice(env.racks)
    for link in rack:
        link.to_server.hold()
    yield from _healed(env, rack, choose.uniform(0.2, 2.0) * SESSION)


def late_replies(env: Environment, choose: random.Random) -> Iterator[None]:
    """Hold back responses and deliver them later. Requests are not affected."""
    rack = choose.choice(env.racks)
    for link in rack:
        link.to_client.hold()
    yield from _healed(env, rack, choose.uniform(0.2, 2.0) * SESSION)


def lost_reply(env: Environment, choose: random.Random) -> Iterator[None]:
    """Close the connection after a create, delete or multi request was applied but before its response arrives."""
    chosen = of(choose.choice((CREATE2, DELETE, MULTI)))
    strikes = [link.lose_reply(chosen) for link in choose.choice(env.racks)]
    env.wait_for(lambda: any(strike.done.is_set() for strike in strikes), SESSION)
    yield


def lossy_links(env: Environment, choose: random.Random) -> Iterator[None]:
    """Drop 30% of the packets in both directions, causing TCP retransmissions with backoff."""
    ports = _ports(choose.choice(env.racks))
    sometimes = "numgen random mod 100 < 30"
    with _network.lost(f"tcp dport {ports} {sometimes}", f"tcp sport {ports} {sometimes}"):
        env.wait(choose.uniform(0.5, 2.0) * SESSION)
    yield


def silent_links(env: Environment, choose: random.Random) -> Iterator[None]:
    """Drop all packets in one direction, including SYN and FIN. TCP retransmits pending data afterwards."""
    ports = _ports(choose.choice(env.racks))
    with _network.lost(f"tcp {choose.choice(('dport', 'sport'))} {ports}"):
        env.wait(choose.uniform(0.2, 2.0) * SESSION)
    yield


def _ports(rack: Rack) -> str:
    return f"{{ {', '.join(str(link.port) for link in rack)} }}"


def _healed(env: Environment, rack: Rack, seconds: float) -> Iterator[None]:
    env.wait(seconds)
    for link in rack:
        link.heal()
    yield
