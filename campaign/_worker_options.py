"""Worker configuration: server addresses, stores with their locks, and the stop signal."""

import json
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path

import zkfence
from tests.tools.unfenced import Unfenced
from zkfence.verify import Recorder
from zkfence_receivers import FileReceiver, HttpReceiver, PostgresReceiver, Receiver, RedisReceiver, UnsafeStore

CONTROL = "control"
_CONNECT_TIMEOUT = 120.0  # longer than every outage


@dataclass(frozen=True)
class WorkerOptions:
    """The settings passed to a worker process.

    ``stores`` maps each store's name, which is also its lock's name, to its address. ``folder`` holds the unfenced
    control stores and the files that coordinate the workers with the fault injector.
    """

    hosts: str
    session_timeout: float
    stores: Mapping[str, str]
    folder: str
    history: str

    def save(self, path: Path) -> Path:
        path.write_text(json.dumps(asdict(self)))
        return path

    @classmethod
    def load(cls, path: str) -> WorkerOptions:
        return cls(**json.loads(Path(path).read_text()))

    @property
    def stop_file(self) -> Path:
        """The file whose existence signals workers to finish their current job and stop."""
        return Path(self.folder, "stop")

    def stopped_file(self, worker: str) -> Path:
        return Path(self.folder, f"stopped-{worker}")

    def idle(self, worker: str) -> None:
        """Report that the worker has stopped, and keep its session alive so that leftover nodes stay visible."""
        self.stopped_file(worker).touch()
        while True:
            time.sleep(0.1)

    def connect(self) -> zkfence.Client:
        return zkfence.connect(self.hosts, session_timeout=self.session_timeout, connect_timeout=_CONNECT_TIMEOUT)


class GuardedStore:
    """A lock, the store that it guards, and an unfenced control store that receives the same workload."""

    def __init__(
        self, name: str, options: WorkerOptions, client: zkfence.Client, recorder: Recorder, stack: ExitStack
    ) -> None:
        self.name = name
        self.lock = recorder.lock(zkfence.FencedLock(client, name))
        self.read_lock = recorder.lock(zkfence.FencedReadLock(client, name))
        store = stack.enter_context(_open(options.stores[name], stack))
        self.store = recorder.receiver(store, store=name, appending=True)
        self._control = Path(options.folder, CONTROL, name)
        self.control = recorder.receiver(Unfenced(self._control), store=f"{CONTROL} {name}", appending=True)

    def control_file(self, page: str) -> Path:
        return self._control / page

    def pages(self) -> list[str]:
        """Return the names of the pages that a worker has written or was about to write."""
        return [path.name for path in self._control.glob("page-*") if not path.suffix]


def _open(address: str, stack: ExitStack) -> Receiver:
    if address.startswith("/"):
        try:
            return FileReceiver(address)
        except UnsafeStore:  # the small disk is a tmpfs; old checkouts accept that, and lack this option
            return FileReceiver(address, durability="asserted")
    if address.startswith("http:"):
        return HttpReceiver(address, timeout=5.0)
    if address.startswith("mysql:"):
        from zkfence_receivers import MySQLReceiver  # missing in the oldest checkouts that --mix supports

        return MySQLReceiver(address)
    if address.startswith("redis:"):
        import redis

        return RedisReceiver(stack.enter_context(redis.Redis.from_url(address, socket_timeout=5.0)))
    return PostgresReceiver(address)
