"""Run test containers on a dedicated Docker network."""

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

# Replaces testcontainers' Ryuk, whose image is not available everywhere. The script blocks on a pipe that closes when
# the test process exits for any reason, and then removes the labelled resources.
_GUARD = """
trap '' HUP INT TERM
read -r _
for container in $(docker ps --all --quiet --filter "label=$1"); do docker rm --force --volumes "$container"; done
for volume in $(docker volume ls --quiet --filter "label=$1"); do docker volume rm "$volume"; done
for network in $(docker network ls --quiet --filter "label=$1"); do docker network rm "$network"; done
"""


class Cluster:
    """A Docker network whose containers resolve each other by name.

    Containers and volumes are removed when the ``with`` block or the test process exits.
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
        """Start a container with ``volume`` mounted at ``/data``.

        ``port`` is a (container port, port on 127.0.0.1) mapping, which survives restarts.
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
        """Start a container that shares the current user, ``directory`` and the host's loopback interface.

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
        """Detach the container from the network. Its connections stay open but receive no packets."""
        self._network.disconnect(container)

    def reconnect(self, container: Container) -> None:
        """Reattach the container. It gets its old IP address unless another container has joined in the meantime.

        With a new address, a ZooKeeper server cannot rejoin its ensemble until it is restarted.
        """
        self._network.connect(container, aliases=[container.attrs["Config"]["Hostname"]])
