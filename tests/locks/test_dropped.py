"""Tests for grants that are garbage-collected without a release: the lock stays held and a warning is issued."""

import gc
import subprocess
import sys
import tracemalloc
from collections.abc import Callable

import pytest
from kazoo.client import KazooClient

import zkfence
from zkfence import FencedLock
from zkfence.testing import LocalEnsemble


def test_garbage_collected_grant_warns_with_allocation_traceback(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client
) -> None:
    tracemalloc.start(10)
    try:
        with pytest.warns(ResourceWarning, match=r"'a', token 1\.0, held> was dropped without a release") as warned:
            lock.acquire(timeout=60)
        dropped = next(each for each in warned if "was dropped" in str(each.message))
        place = tracemalloc.get_object_traceback(dropped.source)
    finally:
        tracemalloc.stop()
    assert place is not None
    assert __file__ in {frame.filename for frame in place}
    assert other.try_acquire() is None, "the lock is still held"


def test_garbage_collecting_lost_grant_does_not_warn(
    lock: FencedLock, other_zk: KazooClient, connect: Callable[..., zkfence.Client], zkfence_namespace: str
) -> None:
    grant = lock.acquire()
    other_zk.delete(grant.path)
    assert grant.lost.wait(60)
    client = connect()
    others = FencedLock(client, "b", namespace=zkfence_namespace).acquire()
    client.stop()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("warnings.warn", lambda *_, **__: pytest.fail("told"))
        del grant, others
        gc.collect()


def test_failed_grant_construction_does_not_warn() -> None:
    with pytest.raises(TypeError, match="holding"):
        zkfence.Grant()  # type: ignore[call-arg]
    gc.collect()


def test_lock_held_until_exit_does_not_warn(zkfence_ensemble: LocalEnsemble, zkfence_namespace: str) -> None:
    program = (
        "import kazoo.client, sys, zkfence\n"
        "zk = kazoo.client.KazooClient(sys.argv[1])\n"  # not stopped automatically at exit
        "zk.start()\n"
        "grant = zkfence.FencedLock(zk, 'a', namespace=sys.argv[2]).acquire()\n"
        "ours = zkfence.connect(sys.argv[1])\n"  # stopped automatically at exit
        "other = zkfence.FencedLock(ours, 'b', namespace=sys.argv[2]).acquire()\n"
    )
    ended = subprocess.run(
        [sys.executable, "-W", "always::ResourceWarning", "-c", program, zkfence_ensemble.hosts, zkfence_namespace],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "dropped" not in ended.stderr
    assert "lost" not in ended.stderr
