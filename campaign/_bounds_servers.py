"""Test environment for `campaign.bounds`: ZooKeeper servers, proxies and lock holder processes."""

import json
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple

import zkfence
from tests.tools.proxy import Proxy
from zkfence._session import _lease
from zkfence.testing import LocalEnsemble
from zkfence_receivers.testing._process import ServerProcess, Workspace

from ._workers import run_module

_TICK: Final = 0.5  # ZooKeeper's tickTime, in seconds
# Without this option, a new leader waits for initLimit (50 ticks here) if one of its followers has changed its vote.
_JVM_OPTIONS: Final = ("-Dzookeeper.leader.maxTimeToWaitForEpoch=500",)
SESSION_TIMEOUT: Final = 2.0  # session timeout of the holders, in seconds
MAX_WAITERS: Final = 5  # maximum number of locks that are waited for concurrently
_TIMEOUT: Final = 60.0


class Loss(NamedTuple):
    """A holder's report of a lost lock. ``late`` is the time from its lease deadline to ``moment``, in seconds."""

    late: float
    moment: float


@dataclass(frozen=True)
class BoundsServers:
    """A ZooKeeper ensemble, the proxies through which holders connect, and a client that waits for their locks."""

    ensemble: LocalEnsemble
    links: Sequence[Proxy]
    client: zkfence.Client
    workspace: Workspace
    threads: ThreadPoolExecutor

    def holders(self, number: int, mode: str = "listens") -> list[ServerProcess]:
        """Start ``number`` processes that each hold a lock named after the process."""
        existing = len(list(self.workspace.path.iterdir()))
        holders = [ServerProcess(self.workspace, f"holder-{existing + each}") for each in range(number)]
        hosts = ",".join(link.address for link in self.links)
        for holder in holders:
            run_module(holder, "campaign.holder", hosts, holder.name, str(SESSION_TIMEOUT), mode)
        for holder in holders:
            holder.wait_until_ready(lambda _, log=holder.log: "holding" in log.read_text(), _TIMEOUT)  # type: ignore[misc]
        return holders

    def next_grant(self, name: str) -> Future[float]:
        """Acquire the lock in a background thread. Return a future for the time of the grant."""

        def wait() -> float:
            with zkfence.FencedLock(self.client, name).acquire(timeout=_TIMEOUT):
                return _lease.now()

        return self.threads.submit(wait)


@contextmanager
def start_servers(number: int = 3) -> Iterator[BoundsServers]:
    with ExitStack() as stack:
        ensemble = stack.enter_context(LocalEnsemble(number, tick_time=_TICK, jvm_options=_JVM_OPTIONS))
        links = [stack.enter_context(Proxy(node.address)) for node in ensemble.nodes]
        workspace = Workspace("bounds")
        stack.callback(workspace.close)
        threads = stack.enter_context(ThreadPoolExecutor(MAX_WAITERS))
        # The client is entered last so that it closes first. This aborts pending acquisitions before the threads are
        # joined.
        client = stack.enter_context(zkfence.connect(ensemble.hosts, session_timeout=10.0))
        yield BoundsServers(ensemble, links, client, workspace, threads)


@contextmanager
def half_open_links(servers: BoundsServers) -> Iterator[None]:
    for link in servers.links:
        link.hold_traffic()
    yield
    _heal(servers)


@contextmanager
def refused_links(servers: BoundsServers) -> Iterator[None]:
    for link in servers.links:
        link.refuse()
    yield
    _heal(servers)


def _heal(servers: BoundsServers) -> None:
    for link in servers.links:
        link.heal()


@contextmanager
def paused_servers(servers: BoundsServers) -> Iterator[None]:
    for node in servers.ensemble.nodes:
        node.pause()
    yield
    for node in servers.ensemble.nodes:
        node.resume()
    servers.ensemble.wait_for_quorum()


def wait_for_loss(holder: ServerProcess) -> Loss:
    """Wait for the holder to report a lost lock. Raise `ServerFailed` on timeout."""
    holder.wait_until_ready(lambda _: "{" in holder.log.read_text(), _TIMEOUT)
    (report,) = [line for line in holder.log.read_text().splitlines() if line.startswith("{")]
    return Loss(**json.loads(report))
