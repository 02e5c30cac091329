"""Setup and teardown of a campaign's ZooKeeper servers, stores, proxies and workers."""

import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from tests.tools.gateway_server import LocalGateways
from tests.tools.proxy import Proxy
from zkfence.testing import LocalEnsemble, LocalMariaDB, LocalPostgres, LocalRedis
from zkfence.testing._installation import Installation
from zkfence_receivers import MySQLReceiver, PostgresReceiver
from zkfence_receivers.testing._process import Workspace
from zkfence_receivers.testing._wait import wait_until

from ._breakpoint import Breakpoint
from ._clocks import Clocks, open_clocks
from ._programs import _bank, _ledgers, workers_of
from ._programs._journal import Journal
from ._worker_options import WorkerOptions
from ._workers import Workers, link_library, previous_workers

SESSION_TIMEOUT: Final = 2.0  # seconds
RACKS: Final = 3
STORES: Final = ("files", "small disk", "redis", "postgres", "mariadb", "gateway")
_DISK_SIZE: Final = 16 * 2**20
# Preallocate small transaction logs, because they are saved with the results.
_JVM_OPTIONS: Final = ("-Dzookeeper.preAllocSize=256",)
_FIRST_GROUP: Final = 61_000  # first of the unassigned Unix group IDs that the servers run with

ProxyGroup = Sequence[Proxy]
"""The proxies shared by a group of workers, one per ZooKeeper server."""


@dataclass(frozen=True)
class Environment:
    """The running servers and workers.

    Reading is thread-safe. Only ``finished`` and ``racks`` may be modified from several threads.
    """

    worker_options: WorkerOptions  # connects directly, bypassing the proxies
    ensemble: LocalEnsemble
    racks: Sequence[ProxyGroup]
    workers: Workers
    programs: Sequence[str]
    program_workers: Workers
    breakpoint: Breakpoint
    redis: LocalRedis | None
    postgres: LocalPostgres | None
    mariadb: LocalMariaDB | None
    gateway: LocalGateways | None
    disk: Path | None
    clocks: Clocks | None
    loses_packets: bool
    finished: threading.Event = field(default_factory=threading.Event)  # stops new faults and cuts active ones short

    @property
    def folder(self) -> Path:
        """The output directory for the history, logs and results."""
        return Path(self.worker_options.history).parent

    def wait(self, seconds: float) -> None:
        self.finished.wait(seconds)

    def wait_for(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait until ``condition`` is true, the campaign finishes or ``seconds`` have elapsed."""
        wait_until(lambda: self.finished.is_set() or condition(), seconds, every=0.005)


class _Ensemble(LocalEnsemble):
    """An ensemble whose servers run with distinct group IDs, so that nftables can identify their packets."""

    def _command(self, installation: Installation, configuration: Path) -> list[str]:
        group = group_of(configuration.parent.name)
        return ["setpriv", f"--regid={group}", "--clear-groups", *super()._command(installation, configuration)]


def group_of(node: str) -> int:
    return _FIRST_GROUP + int(node.removeprefix("node-"))


@contextmanager
def open_environment(
    workers: int,
    servers: int,
    stores: Sequence[str],
    history: Path,
    disk: Path | None,
    *,
    loses_packets: bool,
    programs: Sequence[str],
    triggers: bool,
    library: Path,
    mix: Path | None,
) -> Iterator[Environment]:
    """Start all servers and prepare the workers. Clean up everything on exit.

    ``disk`` is the mount point for a small file system.
    ``loses_packets`` enables packet loss, which needs a private network namespace.
    ``library`` is the checkout from which the workers import zkfence.
    ``mix`` is an optional second checkout, which half of the basic workers use instead.
    ``triggers`` controls whether the account tables stay protected.
    """
    names = [f"worker-{number}" for number in range(workers)]
    nodes = [f"node-{number}" for number in range(1, servers + 1)]
    with ExitStack() as stack:
        clocks = stack.enter_context(open_clocks([*names, *nodes, "redis", "postgres"]))
        ensemble_class = _Ensemble if loses_packets else LocalEnsemble
        ensemble = stack.enter_context(ensemble_class(servers, jvm_options=_JVM_OPTIONS))
        redis = stack.enter_context(LocalRedis()) if "redis" in stores else None
        postgres = stack.enter_context(LocalPostgres()) if "postgres" in stores else None
        mariadb = stack.enter_context(LocalMariaDB()) if "mariadb" in stores else None
        gateway = stack.enter_context(LocalGateways()) if "gateway" in stores else None
        if disk is not None:
            stack.enter_context(_mounted(disk))
        racks = [[stack.enter_context(Proxy(node.address)) for node in ensemble.nodes] for _ in range(RACKS)]
        workspace = Workspace("campaign")
        stack.callback(workspace.close)  # stops the workers before the servers shut down
        addresses = {"files": str(workspace.path / "files"), "small disk": str((disk or workspace.path) / "small")}
        if redis is not None:
            addresses["redis"] = redis.url
        if postgres is not None:
            addresses["postgres"] = postgres.dsn
            with PostgresReceiver(postgres.dsn) as receiver:
                receiver.migrate()
        if mariadb is not None:
            addresses["mariadb"] = mariadb.url
            with MySQLReceiver(mariadb.url) as mysql:
                mysql.migrate()
        if gateway is not None:
            addresses["gateway"] = gateway.url("pages")
        shared = workspace.path / "shared"
        shared.mkdir()
        store_addresses = {name: addresses[name] for name in stores}
        worker_options = WorkerOptions(ensemble.hosts, SESSION_TIMEOUT, store_addresses, str(shared), str(history))
        files = []
        for number, rack in enumerate(racks):
            rack_options = replace(worker_options, hosts=",".join(link.address for link in rack))
            files.append(rack_options.save(workspace.path / f"options-{number}"))
        for program in programs:
            Journal(history.parent, program).create()
            _ledgers.create(worker_options, program)
        for store in _bank.stores_of(programs):
            _bank.create(worker_options, store, triggers=triggers)
        packages = link_library(library, workspace.path / "library")
        mixed = dict.fromkeys(names[: workers // 2], link_library(mix, workspace.path / "mixed")) if mix else {}
        previous = previous_workers(programs, workspace.path / "previous")
        program_workers = [*(name for program in programs for name in workers_of(program)), *previous]

        def group(members: Sequence[str], module: str) -> Workers:
            option_files = {name: files[number % RACKS] for number, name in enumerate(members)}
            return Workers(workspace, option_files, module, dict.fromkeys(members, packages) | mixed | previous)

        yield Environment(
            worker_options,
            ensemble,
            racks,
            group(names, "campaign.worker"),
            programs,
            group(program_workers, "campaign._programs"),
            Breakpoint(shared),
            redis,
            postgres,
            mariadb,
            gateway,
            disk,
            clocks,
            loses_packets,
        )


@contextmanager
def _mounted(disk: Path) -> Iterator[None]:
    disk.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={_DISK_SIZE}", "tmpfs", disk], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)
