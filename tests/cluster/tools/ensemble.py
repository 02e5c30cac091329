"""A ZooKeeper ensemble in containers."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock, Token
from zkfence_receivers.testing._server import free_ports
from zkfence_receivers.testing._wait import wait_until

from .containers import Cluster

if TYPE_CHECKING:
    from docker.models.containers import Container

TIMEOUT = 120.0  # seconds; allows for a heavily loaded machine


class Server:
    """A ZooKeeper server whose data volume outlives its containers."""

    container: Container

    def __init__(self, cluster: Cluster, number: int, size: int, port: int) -> None:
        self.name = f"zk{number}"
        self.address = f"127.0.0.1:{port}"
        self._cluster = cluster
        self._port = port
        self._volume = cluster.make_volume()
        self._environment = {
            "ZOO_MY_ID": str(number),
            "ZOO_SERVERS": " ".join(
                f"server.{each}=zk{each}:2888:3888;2181" for each in range(1, size + 1) if size > 1
            ),
            "ZOO_TICK": "200",
        }

    def start(self, image: str) -> None:
        """Start the server in a new container."""
        self.container = self._cluster.run(
            image, self.name, environment=self._environment, port=(2181, self._port), volume=self._volume
        )

    def remove(self) -> None:
        """Stop the server gracefully and remove its container, keeping the volume."""
        self.container.stop()
        self.container.remove()

    def has_version(self, version: str) -> bool:
        return self.status_field("Zookeeper version").startswith(version)

    def status_field(self, label: str) -> str:
        """Return a field of the server's ``srvr`` response, or an empty string if it is unavailable."""
        response = b""
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port), 1.0) as connection:
            connection.sendall(b"srvr")
            while chunk := connection.recv(4096):
                response += chunk
        found = re.search(f"^{label}: (.*)", response.decode(), re.MULTILINE)
        return found[1] if found else ""


class Ensemble:
    """An ensemble of three servers, or a standalone server."""

    def __init__(self, cluster: Cluster, image: str, size: int = 3) -> None:
        self._image = image
        self.servers = [Server(cluster, number, size, port) for number, port in enumerate(free_ports(size), 1)]
        self.start()

    def start(self) -> None:
        for server in self.servers:
            server.start(self._image)
        self.wait_until_healthy()

    def remove(self) -> None:
        """Remove all containers. `start` creates new ones on the same volumes."""
        for server in self.servers:
            server.remove()

    def upgrade(self, image: str) -> Iterator[Server]:
        """Replace the servers one at a time, the leader last. Yield each server once it has rejoined."""
        self._image = image
        leader = self.leader()
        for server in sorted(self.servers, key=lambda server: server is leader):
            server.remove()
            server.start(image)
            self.wait_until_healthy()
            yield server

    def wait_until_healthy(self) -> None:
        eventually(self._is_healthy, "all servers serve", within=TIMEOUT, every=0.1)

    def leader(self) -> Server:
        """Wait for a leader and return it.

        The ensemble must be healthy, because a partitioned server may still report itself as the leader.
        """
        leader = wait_until(self._find_leader, TIMEOUT)
        assert leader, "there is no leader"
        return leader

    def connect(self, *, without: Server | None = None) -> zkfence.Client:
        """Connect to all servers except ``without``, with a session timeout long enough to survive elections."""
        hosts = ",".join(server.address for server in self.servers if server is not without)
        return zkfence.connect(hosts, session_timeout=40.0, connect_timeout=TIMEOUT)

    def _find_leader(self) -> Server | None:
        return next((server for server in self.servers if server.status_field("Mode") == "leader"), None)

    def _is_healthy(self) -> bool:
        modes = sorted(server.status_field("Mode") for server in self.servers)
        return modes in (["standalone"], ["follower", "follower", "leader"])


def acquire_once(client: zkfence.Client, name: str) -> Token:
    """Acquire and release a lock, which proves that there is a quorum. Return the token."""
    with FencedLock(client, name).acquire(timeout=TIMEOUT) as grant:
        return grant.token
