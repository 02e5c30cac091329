"""Checks each ZooKeeper server's availability, latency and settings, and the quorum."""

from __future__ import annotations

import re
import socket
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from kazoo.exceptions import KazooException, NoAuthError

from ..._client._client import Client
from ..._client._hosts import host_and_port
from ..._config._settings import Config
from ..._connect import open_client
from ..._errors import LockError
from ._finding import FORBIDDEN, Finding, Status, begin
from ._probe import Probe, Unhealthy

_TRIES: Final = 3  # round trips, of which the median is reported
_SLOW: Final = 1.0  # seconds
_OLDEST: Final = (3, 6)


@dataclass(frozen=True, slots=True)
class Server:
    """The state of one server address. ``settings`` are the zoo.cfg values that it reports, and ``connections`` is
    the number of connections from this host.
    """

    finding: Finding
    ip: str = ""
    serves: bool = False
    leads: bool = False
    settings: Mapping[str, str] = field(default_factory=dict)
    connections: int | None = None


def look_at_servers(hosts: Sequence[tuple[str, int]], seconds: float, config: Config) -> list[Server]:
    """Check all servers concurrently, for at most ``seconds``."""
    deadline = time.monotonic() + seconds
    looks = {
        host_and_port(host, port): begin(partial(_look_at, host, port, patience=seconds / 2, config=config))
        for host, port in hosts
    }
    servers = []
    for name, look in looks.items():
        try:
            servers += look.result(max(deadline - time.monotonic(), 0))
        except TimeoutError:
            servers.append(Server(Finding(name, Status.WARNING, f"did not respond within {seconds:g} s")))
    return servers


def judge_quorum(servers: Sequence[Server]) -> Finding:
    serving = [server for server in servers if server.serves]
    leaders = list(dict.fromkeys(server.finding.name for server in serving if server.leads))
    if not serving:
        return Finding(
            "quorum",
            Status.WRONG,
            "no server is available to this client, so it cannot acquire locks",
            "Fix the problems above. A majority of the servers must be running and able to reach each other",
        )
    if len(leaders) > 1:
        return Finding(
            "quorum",
            Status.WRONG,
            f"{' and '.join(leaders)} lead separate ensembles, so two workers can hold the same lock",
            "Give all servers the same server.N lines in zoo.cfg, or list the servers of only one ensemble",
        )
    leader = f", the leader is {leaders[0]}" if leaders else ""
    return Finding("quorum", Status.OK, f"{len(serving)} of {len(servers)} servers are available{leader}")


def _look_at(host: str, port: int, patience: float, config: Config) -> list[Server]:
    """Check every address that ``host`` resolves to."""
    name = host_and_port(host, port)
    try:
        found = socket.getaddrinfo(host, port, 0, 0, socket.IPPROTO_TCP)
    except (OSError, UnicodeError) as error:
        advice = "Correct the connection string, or add the name to DNS"
        return [Server(Finding(name, Status.WARNING, f"cannot resolve the host name ({error})", advice))]
    looks = [
        begin(partial(_look_at_address, name, Probe(host, str(ip), port, config.tls_context(), patience), config))
        for ip in dict.fromkeys(address[0] for *_, address in found)
    ]
    servers = [look.result() for look in looks]
    # Ignore an address family in which no address works: localhost has an IPv6 address, but servers often listen on
    # IPv4 only.
    families = {":" in server.ip for server in servers if server.serves}
    return [server for server in servers if server.serves or families <= {":" in server.ip}]


def _look_at_address(name: str, probe: Probe, config: Config) -> Server:
    ip = probe.ip
    address = "" if ip == probe.host else f"{ip}, "
    try:
        said = _facts_in(probe.ask("srvr")[0], ": ")
        mode = said.get("Mode", f"role unknown ({FORBIDDEN.format('srvr')})")
        try:
            with open_client(replace(config, hosts=name, connect_timeout=probe.timeout), ip) as zk:
                reading, writing = _round_trip(lambda: zk.exists("/")), _round_trip(partial(_write_nothing, zk))
        except (LockError, KazooException) as error:
            raise Unhealthy(str(error), "") from error
        settings = _facts_in(probe.ask("conf")[0], "=")
        connections = _connections_in(*probe.ask("cons"))
    except Unhealthy as unwell:
        found, advice = unwell.args
        return Server(Finding(name, Status.WARNING, f"{address}{found}", advice), ip)
    release = re.search(r"\d+(\.\d+)+", said.get("Zookeeper version", ""))
    advice = ""
    if release and tuple(map(int, release[0].split("."))) < _OLDEST:
        advice = "zkfence needs ZooKeeper 3.6 or later"
    elif writing > _SLOW:
        advice = "Writes are slow. Check the disk of its dataLogDir and the network between the servers"
    facts = f"{mode}, {f'ZooKeeper {release[0]}, ' if release else ''}reads in {_ms(reading)}, writes in {_ms(writing)}"
    finding = Finding(name, Status.WARNING if advice else Status.OK, f"{address}{facts}", advice)
    return Server(finding, ip, True, mode in ("leader", "standalone"), settings, connections)


def _facts_in(answer: str, separator: str) -> dict[str, str]:
    """Parse the response to a four-letter command. The result is empty if the command is not whitelisted."""
    parts = (line.partition(separator) for line in answer.splitlines())
    return {name: value for name, found, value in parts if found}


def _connections_in(answer: str, own_port: int) -> int | None:
    """Count this host's other connections in a ``cons`` response. The server may see another address (NAT), so the
    host is identified by the port of the probe's connection.
    """
    clients = re.findall(r"^ */(.+):(\d+)\[", answer, re.MULTILINE)
    own = next((ip for ip, port in clients if int(port) == own_port), None)
    return None if own is None else sum(ip == own for ip, _ in clients) - 1


def _write_nothing(client: Client) -> None:
    """Commit a transaction that changes nothing, but still needs a quorum and a disk write."""
    transaction = client.transaction()
    transaction.check("/", -1)
    transaction.commit()


def _round_trip(request: Callable[[], object]) -> float:
    times = []
    for _ in range(_TRIES):
        begun = time.monotonic()
        with suppress(NoAuthError):  # workers need no access to the root
            request()
        times.append(time.monotonic() - begun)
    return statistics.median(times)


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:.1f} ms"
