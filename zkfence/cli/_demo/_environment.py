"""Sets up and cleans up the demo's ZooKeeper, store and workspace."""

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError, NotEmptyError
from kazoo.interfaces import IAsyncResult

import zkfence
from zkfence._config._settings import load
from zkfence._connect import open_client
from zkfence.testing import LocalEnsemble, LocalRedis
from zkfence_receivers.testing._process import Workspace

from ._events import Clock, Reporter, Setup
from ._interruption import DemoFailed, Interruption
from ._store import DemoRedisStore, DemoStore, StoreAddress, StoreKind, WorkerConfig, open_store
from ._worker import Worker

LOCK: Final = "reports"
_CONNECT_TIMEOUT: Final = 15.0  # seconds
_REMOVAL_TIMEOUT: Final = 10.0


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """The demo's options. ``None`` selects a temporary server or directory. ``session_timeout`` is in seconds."""

    store: StoreKind
    zk: str | None
    redis: str | None
    session_timeout: float
    directory: Path | None


@dataclass(frozen=True, slots=True)
class DemoEnvironment:
    """The servers and settings that all acts share. ``zk`` is a client for observing the workers."""

    zk: KazooClient
    hosts: str
    use_environment: bool
    namespace: str
    session_timeout: float
    store: DemoStore
    address: StoreAddress
    workspace: Workspace
    clock: Clock
    interruption: Interruption

    def start_worker(self, name: str, resource: str) -> Worker:
        """Start a worker process, to be used as a context manager. Its first response signals that it is ready."""
        config = WorkerConfig(
            name, self.hosts, self.use_environment, self.session_timeout, self.namespace, LOCK, resource, self.address
        )
        return Worker(config, self.workspace, self.interruption)


@contextmanager
def open_environment(
    options: DemoOptions, resources: Sequence[str], interruption: Interruption, reporter: Reporter, clock: Clock
) -> Iterator[DemoEnvironment]:
    """Start the servers that are needed. On exit, stop them and delete the demo's data from existing servers.

    Raises `LocalServerError`, `NotConnected`, ImportError, or a receiver's error if the store is unsuitable.
    """
    existing = options.zk is not None  # TLS and authentication variables apply only to an existing server
    with ExitStack() as stack:
        try:
            workspace = stack.enter_context(closing(Workspace("demo")))
            with reporter.preparing("Starting ZooKeeper" if options.zk is None else "Connecting to ZooKeeper"):
                hosts = options.zk or stack.enter_context(LocalEnsemble()).hosts
                zk = stack.enter_context(_client(hosts, interruption, use_environment=existing))
            namespace = f"/zkfence-demo-{secrets.token_hex(4)}"
            if existing:
                stack.callback(_clean, reporter, namespace, lambda: _remove_namespace(zk, namespace))
            with reporter.preparing("Preparing the store"):
                address = _store_address(options, workspace, stack)
                interruption.check()
                store = stack.enter_context(open_store(address))
                if isinstance(store, DemoRedisStore):
                    with interruption.waiting("a response from Redis", _CONNECT_TIMEOUT):
                        store.check()
                    if options.redis is not None:
                        stack.callback(_clean, reporter, f"{address.prefix}:*", lambda: store.delete_all(resources))
            reporter.show_setup(_describe_setup(options, hosts, address))
            yield DemoEnvironment(
                zk, hosts, existing, namespace, options.session_timeout, store, address, workspace, clock, interruption
            )
        finally:
            interruption.end()


def _client(hosts: str, interruption: Interruption, *, use_environment: bool) -> zkfence.Client:
    with interruption.waiting("a response from ZooKeeper", 2 * _CONNECT_TIMEOUT):
        try:
            return open_client(load({"hosts": hosts, "connect_timeout": _CONNECT_TIMEOUT}, environment=use_environment))
        except ValueError as error:
            raise DemoFailed(str(error)) from None


def _store_address(options: DemoOptions, workspace: Workspace, stack: ExitStack) -> StoreAddress:
    if options.store is StoreKind.REDIS:
        url = options.redis or stack.enter_context(LocalRedis()).url
        return StoreAddress(StoreKind.REDIS, url, f"zkfence-demo-{secrets.token_hex(4)}")
    return StoreAddress(StoreKind.FILE, str(options.directory or workspace.path / "reports"))


def _clean(reporter: Reporter, what: str, clean: Callable[[], None]) -> None:
    """Delete the demo's data from an existing server. A failure is only reported, so that it cannot mask the result."""
    try:
        clean()
    except Exception as error:
        reporter.error(f"{what} could not be removed ({type(error).__name__}: {error}); manual cleanup is required")


def _describe_setup(options: DemoOptions, hosts: str, address: StoreAddress) -> Setup:
    ours = ", started for this demo"
    if address.kind is StoreKind.FILE:
        store = f"files in {address.place}"
    else:
        server = urlsplit(address.place)
        place = f"{server.hostname}:{server.port or 6379}" if server.hostname else server.path
        store = f"Redis at {place}{'' if options.redis else ours}"
    return Setup(f"{hosts}{'' if options.zk else ours}", store, address.kind, options.session_timeout)


def _remove_namespace(zk: KazooClient, path: str) -> None:
    """Delete a node recursively, if it exists.

    Raises kazoo's errors, including a timeout, so that an unresponsive server cannot block the exit.
    """
    _remove(zk, path, time.monotonic() + _REMOVAL_TIMEOUT)


def _remove(zk: KazooClient, path: str, deadline: float) -> None:
    def wait(result: IAsyncResult) -> object:
        return result.get(timeout=max(0.0, deadline - time.monotonic()))

    while True:
        try:
            children = wait(zk.get_children_async(path))
            assert isinstance(children, list)
            for child in children:
                _remove(zk, f"{path}/{child}", deadline)
            wait(zk.delete_async(path))
        except NoNodeError:
            return
        except NotEmptyError:
            continue  # a killed worker's last request has just created a child
        return
