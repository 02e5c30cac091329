"""Containers in a network of their own."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Self
from uuid import uuid4

from testcontainers.core.docker_client import DockerClient

if TYPE_CHECKING:
    from docker.models.containers import Container

# Does what testcontainers' own Ryuk would do, whose image cannot be pulled everywhere: it waits on a pipe whose other
# end only our process holds, and which is closed at our end, however that comes.
_GUARD = """
trap '' HUP INT TERM
read -r _
for container in $(docker ps --all --quiet --filter "label=$1"); do docker rm --force --volumes "$container"; done
for volume in $(docker volume ls --quiet --filter "label=$1"); do docker volume rm "$volume"; done
for network in $(docker network ls --quiet --filter "label=$1"); do docker network rm "$network"; done
"""


class Cluster:
    """A network, and containers in it that find each other by their names.

    They and their volumes go at the end of the ``with`` block, or when our process ends without it.
    """

    def __enter__(self) -> Self:
        run = str(uuid4())
        self._labels = {"zkfence.cluster": run}
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "zkfence-guard", f"zkfence.cluster={run}"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._docker = DockerClient()
        self._network = self._docker.client_networks_create(f"zkfence-{run}", {"labels": self._labels})
        return self

    def __exit__(self, *exception: object) -> None:
        self._guard.communicate()
        self._docker.client.close()

    def make_volume(self) -> str:
        return self._docker.client.volumes.create(labels=self._labels).name

    def run(
        self,
        image: str,
        name: str,
        *,
        command: Sequence[str] | None = None,
        environment: Mapping[str, str] | None = None,
        port: tuple[int, int] | None = None,
        volume: str | None = None,
    ) -> Container:
        """Start a container, with ``volume`` as its ``/data``.

        ``port``: one of its ports, and the one of 127.0.0.1 that leads there, after a restart too.
        """
        return self._docker.run(
            image,
            command and list(command),
            detach=True,
            labels=self._labels,
            hostname=name,
            network=self._network.name,
            networking_config={self._network.name: self._docker.client.api.create_endpoint_config(aliases=[name])},
            environment=dict(environment or {}),
            ports={str(port[0]): ("127.0.0.1", port[1])} if port else None,
            volumes=[f"{volume}:/data"] if volume else None,
        )

    def run_on_host_network(self, image: str, command: Sequence[str], directory: Path) -> Container:
        """Start a container that shares our user, ``directory`` and loopback interface.

        Published ports do not work with Sentinel, which gives clients the addresses that it uses itself.
        """
        return self._docker.client.containers.run(
            image,
            list(command),
            detach=True,
            labels=self._labels,
            network_mode="host",
            user=os.getuid(),
            volumes=[f"{directory}:{directory}"],
            healthcheck={"test": ["NONE"]},  # the image's check would contact the default port of the host
        )

    def disconnect(self, container: Container) -> None:
        """Pull its network cable: connections stay open, and nothing arrives any more."""
        self._network.disconnect(container)

    def reconnect(self, container: Container) -> None:
        """It gets its old address where nobody else has come into the network meanwhile.

        With another one, a ZooKeeper server does not find back into its ensemble before it is restarted.
        """
        self._network.connect(container, aliases=[container.attrs["Config"]["Hostname"]])
