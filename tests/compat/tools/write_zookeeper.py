"""Record a ZooKeeper snapshot with every kind of lock for a release. Called by `write_release`."""

import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Final

from . import anonymous  # noqa: F401

# isort: split
import zkfence
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble

from ...tools.counters import set_counters
from ...tools.waiting import eventually
from . import places
from .zookeeper_data import snapshot_of

LAST_NUMBER: Final = 2**31 - 1  # ZooKeeper's maximum sequence number
SESSION: Final = 60.0
QUEUE_LENGTH: Final = 20

# (class, namespace, name, keyword arguments), in the order in which the test acquires the locks.
LOCKS: Final[list[tuple[str, str, str, dict[str, int]]]] = [
    ("FencedLock", "/zkfence", "reports/7", {}),
    ("FencedLock", "/zkfence", "Bücher/7 {a}:100%", {}),
    ("FencedLock", "/zkfence", "crowded", {}),
    ("FencedLock", "/zkfence", "had come to the end", {}),
    ("FencedLock", "/zkfence", "comes to the end", {}),
    ("FencedReadLock", "/zkfence", "pages", {}),
    ("FencedWriteLock", "/zkfence", "pages", {}),
    ("FencedSemaphore", "/zkfence", "workers", {"permits": 3}),
    ("FencedLock", "/zkfence", "order-1", {"temporary": True}),
    ("FencedSemaphore", "/zkfence", "order-2", {"permits": 2, "temporary": True}),
    ("FencedLock", "/apps/raised", "a", {}),
    ("FencedLock", "/apps/adopted", "a", {}),
]
HELD: Final = "held"
# The contenders of these temporary locks prevent the removal of their container nodes.
HELD_TEMPORARY: Final = ("temporary, to be removed", "temporary, to be joined")
_THIS: Final = "tests.compat.tools.write_zookeeper"


def lock_of(client: zkfence.Client, kind: str, namespace: str, name: str, options: dict[str, int]) -> FencedLock:
    return getattr(zkfence, kind)(client, name, namespace=namespace, **options)


def write_locks(release: Path) -> None:
    with LocalEnsemble() as ensemble:
        with zkfence.connect(ensemble.hosts) as client:
            _repair(ensemble, "namespace", "adopt", "--id=4711c0ffee", "--above=8.5", "--namespace=/apps/adopted")
            _take_all(client)
            _repair(ensemble, "epoch", "raise", "--above=9.5", "--namespace=/apps/raised")
            _take_all(client)
            _fill_queue(client, "crowded")
            earlier, later = (_counter_of(client, name) for name in ("had come to the end", "comes to the end"))
        set_counters(ensemble, {earlier: LAST_NUMBER})
        with zkfence.connect(ensemble.hosts) as client:
            tokens = _take_all(client)
            eventually(lambda: not any("order" in name for name in client.get_children("/zkfence/locks")), "removed")
        with _holder_and_waiter(ensemble.hosts), zkfence.connect(ensemble.hosts) as client:
            held, *temporary = ([asdict(each) for each in lock.contenders()] for lock in _held_locks(client))
        set_counters(ensemble, {later: LAST_NUMBER})
        snapshot = snapshot_of(ensemble)
    (release / "zookeeper.snapshot").write_bytes(snapshot)
    last = {lock: str(token) for lock, token in tokens.items()}
    found = {"locks": LOCKS, "last": last, "held": held, "temporary": dict(zip(HELD_TEMPORARY, temporary, strict=True))}
    (release / "zookeeper.json").write_bytes(places.to_json(found))


def _take_all(client: zkfence.Client) -> dict[str, zkfence.Token]:
    """Acquire each lock and each slot once. Return the tokens, keyed by the lock ID that receivers see."""
    tokens = {}
    for kind, namespace, name, options in LOCKS:
        with ExitStack() as held:
            for _ in range(options.get("permits", 1)):
                grant = held.enter_context(lock_of(client, kind, namespace, name, options))
                tokens[grant.stamp("any").lock] = grant.token
    return tokens


def _counter_of(client: zkfence.Client, name: str) -> str:
    with FencedLock(client, name) as grant:
        return str(Path(grant.path).parent)


def _fill_queue(client: zkfence.Client, name: str) -> None:
    """Queue enough contenders for the lock to record a watermark."""
    lock = FencedLock(client, name)

    def take() -> None:
        with lock:
            pass

    threads = [threading.Thread(target=take) for _ in range(QUEUE_LENGTH)]
    with lock:
        for thread in threads:
            thread.start()
        eventually(lambda: len(lock.contenders()) > QUEUE_LENGTH, "all stand in line", within=20)
    for thread in threads:
        thread.join()


def _repair(ensemble: LocalEnsemble, *arguments: str) -> None:
    run = "from zkfence.cli import main; main()"
    subprocess.run([sys.executable, "-c", run, *arguments, "--zk", ensemble.hosts, "--yes"], check=True)


@contextmanager
def _holder_and_waiter(hosts: str) -> Iterator[None]:
    """Start a holder process and a waiter process, and kill both on exit so that their sessions remain."""
    processes = [_contend(hosts, info) for info in ("the holder", "the next")]
    yield
    for process in processes:
        process.send_signal(signal.SIGKILL)
        process.wait()


def _contend(hosts: str, info: str) -> subprocess.Popen[str]:
    process = subprocess.Popen([sys.executable, "-m", _THIS, hosts, info], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    process.stdout.readline()
    return process


def _held_locks(client: zkfence.Client, info: str = "") -> list[FencedLock]:
    return [FencedLock(client, name, info=info, temporary=name != HELD) for name in (HELD, *HELD_TEMPORARY)]


def contend(hosts: str, info: str) -> None:
    """Queue for the locks and block until killed. Runs in a subprocess."""
    client = zkfence.connect(hosts, session_timeout=SESSION)

    def hold(lock: FencedLock) -> None:
        with lock:
            threading.Event().wait()

    for lock in _held_locks(client, info):
        threading.Thread(target=hold, args=[lock], daemon=True).start()
        eventually(lambda lock=lock: any(each.info == info for each in lock.contenders()), "it is queued", within=20)
    print("there", flush=True)
    signal.pause()


if __name__ == "__main__":
    contend(*sys.argv[1:])
