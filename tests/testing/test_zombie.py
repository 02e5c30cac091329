"""Tests for `Zombie`, which pauses a worker process until its session has expired."""

import contextlib
import itertools
import json
import multiprocessing
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.waiting import eventually_raises
from zkfence.testing import LocalEnsemble, Zombie, ZombieError, holding, waiting
from zkfence_receivers.testing._signals import _thread_states, has_exited
from zkfence_receivers.testing._wait import wait_until

pytestmark = pytest.mark.slow

LOCK = "reports/7 – é"

# Worker programs. Each prints "ready" once it is set up, and "lost" when it detects the session expiry.
EPHEMERAL_NODE_WORKER = """
import sys, threading
from kazoo.client import KazooClient
hosts, namespace = sys.argv[1:]
lost = threading.Event()
zk = KazooClient(hosts, timeout=4.0)
zk.add_listener(lambda state: lost.set() if state == "LOST" else None)
zk.start()
zk.create(namespace + "/worker", ephemeral=True, makepath=True)
print("ready", flush=True)
lost.wait(60)
print("lost", flush=True)
"""

LOCK_WORKER = f"""
import sys, zkfence
hosts, namespace = sys.argv[1:]
with zkfence.connect(hosts, session_timeout=4.0) as zk:
    print("ready", flush=True)
    grant = zkfence.FencedLock(zk, {LOCK!r}, namespace=namespace).acquire(timeout=60.0)
    print(int(grant.token), flush=True)
    grant.lost.wait(60)
    print("lost", flush=True)
"""

Start = Callable[[str], "subprocess.Popen[str]"]


@pytest.fixture
def start(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> Iterator[Start]:
    """Yield a factory that starts a worker and waits until it is ready. Workers are killed after the test."""
    with contextlib.ExitStack() as workers:

        def start(program: str) -> subprocess.Popen[str]:
            arguments = [sys.executable, "-c", program, zkfence_ensemble.hosts, zkfence_namespace]
            worker = workers.enter_context(subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True))
            workers.callback(worker.kill)
            assert read_line(worker) == "ready"
            return worker

        yield start


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """Yield a multithreaded process that has no ZooKeeper session."""
    program = "import threading, time\nfor _ in range(4): threading.Thread(target=time.sleep, args=(60,)).start()"
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        yield process
        process.kill()


def read_line(worker: subprocess.Popen[str]) -> str:
    assert worker.stdout is not None
    return worker.stdout.readline().strip()


def is_paused(pid: int) -> bool:
    return _thread_states(pid) == {"T"}


def test_worker_detects_expiry_only_after_resume(start: Start, zkfence_zk: KazooClient, zkfence_namespace: str) -> None:
    path = f"{zkfence_namespace}/worker"
    worker = start(EPHEMERAL_NODE_WORKER)
    with Zombie(worker) as zombie:
        assert zombie.pause_past_session(zkfence_zk, path) == path
        assert zkfence_zk.exists(path) is None
        assert is_paused(worker.pid)
        zombie.resume()
        assert read_line(worker) == "lost"


def test_holder_is_found_by_pid_and_successor_has_higher_token(
    start: Start, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    worker = start(LOCK_WORKER)
    token = int(read_line(worker))  # a worker that is paused before it has the grant would queue again
    with Zombie(worker) as zombie:
        zombie.pause_past_session(zkfence_zk, holding(LOCK, namespace=zkfence_namespace))
        with zkfence.FencedLock(zkfence_zk, LOCK, namespace=zkfence_namespace) as grant:
            assert is_paused(worker.pid)
            zombie.resume()
            assert 0 < token < grant.token
            assert read_line(worker) == "lost"


def test_waiter_is_matched_by_waiting_but_not_holding(
    start: Start, zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    with zkfence.FencedLock(zkfence_zk, LOCK, namespace=zkfence_namespace):
        worker = start(LOCK_WORKER)
        with Zombie(worker) as zombie:
            with pytest.raises(ZombieError, match="timed out"):
                zombie.pause_past_session(zkfence_zk, holding(LOCK, namespace=zkfence_namespace), timeout=0.3)
            path = zombie.pause_past_session(zkfence_zk, waiting(LOCK, namespace=zkfence_namespace))
            assert zkfence_zk.exists(path) is None
            assert len(zkfence_zk.get_children(path.rpartition("/")[0])) == 1


def test_holder_is_first_contender_of_oldest_epoch(zkfence_zk: KazooClient, zkfence_namespace: str) -> None:
    lock = f"{zkfence_namespace}/locks/a%2Fb"
    pids = {"10/x-0000000001": 1, "9/x-0000000012": 2, "9/x-0000000003": 3, "9/note": 4, "9/x-2147483647": 5}
    for name, pid in pids.items():
        zkfence_zk.create(f"{lock}/{name}", json.dumps({"pid": pid}).encode(), makepath=True)
    hold, wait = holding("a/b", namespace=zkfence_namespace), waiting("a/b", namespace=zkfence_namespace)
    assert {pid: hold(zkfence_zk, pid) for pid in range(1, 6)} == dict.fromkeys(range(1, 6)) | {
        3: f"{lock}/9/x-0000000003"
    }
    assert [wait(zkfence_zk, pid) for pid in (1, 2, 3, 4, 5)] == [
        f"{lock}/10/x-0000000001",
        f"{lock}/9/x-0000000012",
        None,
        None,
        None,
    ]
    assert holding("no such lock", namespace=zkfence_namespace)(zkfence_zk, 1) is None
    assert waiting("no such lock", namespace=zkfence_namespace)(zkfence_zk, 1) is None


def test_node_deleted_before_pause_is_skipped(start: Start, zkfence_zk: KazooClient, zkfence_namespace: str) -> None:
    path = f"{zkfence_namespace}/worker"
    worker = start(EPHEMERAL_NODE_WORKER)
    found = iter([f"{zkfence_namespace}/released"] * 2)

    def find(zk: KazooClient, pid: int) -> str:
        assert not is_paused(pid)
        return next(found, path)

    with Zombie(worker) as zombie:
        assert zombie.pause_past_session(zkfence_zk, find, settle=0.0) == path


def test_constantly_changing_node_times_out(
    sleeper: subprocess.Popen[bytes], zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    names = itertools.cycle([f"{zkfence_namespace}/{number}" for number in range(2)])
    for _ in range(2):
        zkfence_zk.create(next(names), ephemeral=True, makepath=True)
    with Zombie(sleeper) as zombie, pytest.raises(ZombieError, match="timed out"):
        zombie.pause_past_session(zkfence_zk, lambda zk, pid: next(names), timeout=0.5)
    assert not is_paused(sleeper.pid)


def test_persistent_node_is_rejected(
    sleeper: subprocess.Popen[bytes], zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    zkfence_zk.create(zkfence_namespace)
    with pytest.raises(ZombieError, match="not ephemeral"):
        Zombie(sleeper).pause_past_session(zkfence_zk, zkfence_namespace)
    assert not is_paused(sleeper.pid)


def test_expiry_timeout_raises_and_resumes_worker(
    sleeper: subprocess.Popen[bytes], zkfence_zk: KazooClient, zkfence_namespace: str
) -> None:
    zkfence_zk.create(zkfence_namespace, ephemeral=True)  # owned by the test's session, so it never expires
    zombie = Zombie(sleeper)
    eventually_raises(
        ZombieError, r"after 0\.5 s", lambda: zombie.pause_past_session(zkfence_zk, zkfence_namespace, timeout=0.5)
    )
    assert not is_paused(sleeper.pid)


def test_pause_stops_all_threads_and_exit_resumes(sleeper: subprocess.Popen[bytes]) -> None:
    assert wait_until(lambda: len(list(Path(f"/proc/{sleeper.pid}/task").iterdir())) == 5, timeout=60.0)
    with Zombie(sleeper.pid) as zombie:
        for _ in range(20):
            zombie.pause()
            assert is_paused(sleeper.pid)
            zombie.resume()
        zombie.pause()
        zombie.pause()
    assert not is_paused(sleeper.pid)


def test_exited_process_raises_zombie_error(sleeper: subprocess.Popen[bytes], zkfence_zk: KazooClient) -> None:
    with Zombie(sleeper) as zombie:
        sleeper.kill()
        assert wait_until(lambda: has_exited(sleeper.pid), timeout=60.0)  # exited, but not reaped yet
        for attempt in (zombie.pause, zombie.resume, lambda: zombie.pause_past_session(zkfence_zk, "/")):
            with pytest.raises(ZombieError, match="exited"):
                attempt()
        sleeper.wait()
        with pytest.raises(ZombieError, match="exited"):
            zombie.pause()


def test_accepts_only_started_multiprocessing_process() -> None:
    process = multiprocessing.get_context("spawn").Process(target=time.sleep, args=(60,))
    with pytest.raises(ZombieError, match="start it first"):
        Zombie(process)
    process.start()
    with Zombie(process) as zombie:
        zombie.pause()
        assert is_paused(zombie.pid)
        process.kill()
        process.join()
    process.close()
