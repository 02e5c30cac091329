"""Check that examples/leaving_kazoo.py preserves mutual exclusion in every migration step."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

import pytest

import zkfence
from examples.leaving_kazoo import both_locks, close_old_lock, new_lock, old_workers

from ..tools.sessions import end_session
from ..tools.waiting import eventually

Take = Callable[[zkfence.Client, str], AbstractContextManager[object]]


def old_lock(zk: zkfence.Client, name: str) -> AbstractContextManager[object]:
    return zk.Lock(f"/locks/{name}", "old")


@pytest.mark.parametrize("kinds", [(old_lock, both_locks), (both_locks, new_lock)])
def test_workers_of_adjacent_migration_steps_exclude_each_other(kinds: tuple[Take, Take], zookeeper: str) -> None:
    working = threading.Lock()

    def work(take: Take) -> None:
        with zkfence.connect(zookeeper, session_timeout=30.0) as zk:
            for _ in range(10):
                with take(zk, "prices"):
                    assert working.acquire(blocking=False)
                    zk.exists("/")  # gives other workers time to overlap
                    working.release()

    with ThreadPoolExecutor(4) as workers:
        list(workers.map(work, kinds * 2))


def test_kazoo_workers_are_listed_and_blocked_once_old_lock_is_closed(
    zk: zkfence.Client, other_zk: zkfence.Client
) -> None:
    with old_lock(other_zk, "prices"):
        assert old_workers(zk, "prices") == ["old"]
    with both_locks(other_zk, "prices"):
        assert old_workers(zk, "prices") == []

    close_old_lock(other_zk, "prices")
    other_zk.stop()
    assert not zk.Lock("/locks/prices", "old").acquire(blocking=False)
    with new_lock(zk, "prices"):
        pass


def test_worker_whose_session_expires_between_the_locks_does_not_start(zk, other_zk, zookeeper):
    def work():
        with both_locks(zk, "prices"):
            pass

    with ThreadPoolExecutor(1) as pool:
        with (lock := new_lock(other_zk, "prices")):
            worker = pool.submit(work)
            eventually(lambda: len(lock.contenders()) == 2, "the worker waits for the new lock")
            end_session(zk, zookeeper.partition("/")[0])
        with pytest.raises(zkfence.LockLost, match="old lock"):
            worker.result()
