"""The ZooKeeper ensemble shared by all benchmarked implementations."""

import socket
from dataclasses import dataclass
from types import TracebackType
from typing import Final, Self

from zkfence.testing import LocalEnsemble, LocalNode

# Test servers limit JIT compilation to start quickly. This option overrides that, because the last one wins.
_JVM_OPTIONS: Final = ("-XX:TieredStopAtLevel=4",)
# By default, ZooKeeper removes at most 83 temporary locks per second.
_UNLIMITED_REMOVAL: Final = "-Dznode.container.maxPerMinute=1000000"
_HEAP: Final = "512m"
_TICK: Final = 2.0  # seconds; ZooKeeper's own default
_SNAPSHOT_EVERY: Final = 10_000_000  # transactions; avoids a snapshot during a run, which would skew one measurement
_PROBE_TIMEOUT: Final = 5.0


@dataclass(frozen=True, slots=True)
class Setting:
    """A server configuration. ``link`` is the latency added to each round trip to ZooKeeper, in seconds."""

    servers: int
    fsync: bool
    link: float = 0.0

    @property
    def title(self) -> str:
        if self.link:
            return f"{self.link * 1000:g} ms link"
        return f"{self.servers} server{'s' * (self.servers > 1)} {'with' if self.fsync else 'without'} fsync"


class Servers:
    """A single server or a replicated ensemble.

    For fairness, all implementations connect to the same server. In an ensemble, that server is a follower.
    """

    def __init__(self, count: int, *, fsync: bool) -> None:
        self.count = count
        self._ensemble = LocalEnsemble(
            nodes=count,
            durable=fsync,
            heap=_HEAP,
            tick_time=_TICK,
            min_session_timeout=2 * _TICK,
            config={"snapCount": _SNAPSHOT_EVERY},
            jvm_options=(*_JVM_OPTIONS, _UNLIMITED_REMOVAL),
        )
        self._node: LocalNode | None = None

    def __enter__(self) -> Self:
        self._ensemble.start()
        self._node = self._ensemble.followers()[0] if self.count > 1 else self._ensemble.nodes[0]
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._ensemble.close()

    @property
    def hosts(self) -> str:
        return self._serving.address

    @property
    def port(self) -> int:
        return self._serving.port

    @property
    def version(self) -> str:
        return self._query_stat("srvr", "Zookeeper version:").split("-")[0]

    @property
    def node_count(self) -> int:
        return int(self._query_stat("srvr", "Node count:"))

    @property
    def _serving(self) -> LocalNode:
        assert self._node is not None
        return self._node

    def _query_stat(self, command: str, label: str) -> str:
        with socket.create_connection(("127.0.0.1", self.port), _PROBE_TIMEOUT) as server:
            server.sendall(command.encode())
            with server.makefile(encoding="utf-8", errors="replace") as lines:
                for line in lines:
                    if line.startswith(label):
                        return line.removeprefix(label).strip()
        raise OSError(f"the ZooKeeper server does not report {label}")
