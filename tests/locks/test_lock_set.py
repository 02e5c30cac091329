"""Tests for `FencedLocks`, which acquires all of its locks or none, without deadlocks."""

import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.holders import Holders
from tests.tools.proxy import Proxy
from tests.tools.waiting import TIMEOUT, eventually, eventually_raises
from zkfence import FencedLock, FencedLocks, LockLost, LockTimeout, WouldDeadlock
from zkfence._locks import _grant
from zkfence.testing import LocalEnsemble

from .conftest import Background, Faults, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]


@pytest.fixture
def locks(zk: zkfence.Client, zkfence_namespace: str) -> FencedLocks:
    """Return a lock set whose names are deliberately unsorted."""
    return FencedLocks(zk, ["b", "a"], namespace=zkfence_namespace, info="both")


@pytest.fixture
def other_b(other_zk: zkfence.Client, zkfence_namespace: str) -> FencedLock:
    return FencedLock(other_zk, "b", namespace=zkfence_namespace)


def test_grants_follow_order_of_given_names(zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes) -> None:
    with FencedLocks(zk, ["b", "a", "b", "c"], namespace=zkfence_namespace) as grants:
        assert [(name, grant.lock_name) for name, grant in grants.items()] == [("b", "b"), ("a", "a"), ("c", "c")]
        assert [nodes.contenders(name) for name in grants] == [[grant.path] for grant in grants.values()]
        grants.check()
    assert [nodes.contenders(name) for name in "abc"] == [[], [], []]
    with pytest.raises(zkfence.GrantReleased):
        grants.check()


@pytest.mark.parametrize("seconds", [0, pytest.param(60, marks=[pytest.mark.long, pytest.mark.timeout(200)])])
def test_overlapping_lock_sets_do_not_deadlock(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, in_background: RunInBackground, seconds: int
) -> None:
    holders = Holders()
    end = time.monotonic() + seconds

    def work(worker: int) -> int:
        rng, turns = random.Random(worker), 0
        while time.monotonic() < end or turns < 5:
            names = rng.sample("abcd", rng.choice([2, 3]))
            locks = FencedLocks((zk, other_zk)[worker % 2], names, namespace=zkfence_namespace)
            with locks.acquire(timeout=TIMEOUT) as grants:
                holders.work(*grants.values())
            turns += 1
        return turns

    working = [in_background(lambda worker=worker: work(worker)) for worker in range(8)]
    time.sleep(seconds)  # result() then waits only for the final iterations
    print("turns:", [each.result() for each in working])
    holders.check()


def test_timeout_names_busy_lock_and_releases_others(
    locks: FencedLocks, other: FencedLock, other_b: FencedLock
) -> None:
    with other_b:
        message = r"'b' was not free within 2 s: held by process \d+"
        error = eventually_raises(LockTimeout, message, lambda: locks.acquire(timeout=2.0))
        assert error.timeout == 2.0
        free = other.try_acquire()
        assert free is not None
        free.release()


def test_try_acquire_rolls_back_before_returning(
    locks: FencedLocks, other_b: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    with other_b, monkeypatch.context() as patch:
        patch.setattr(type(locks._session), "run_in_background", lambda *_, **__: None)  # disable background cleanup
        assert locks.try_acquire() is None
        assert nodes.contenders("a") == []
    grants = locks.try_acquire()
    assert grants is not None
    grants.release()


def test_timeout_covers_whole_lock_set(
    locks: FencedLocks, other: FencedLock, other_b: FencedLock, monkeypatch: pytest.MonkeyPatch
) -> None:
    acquire = FencedLock._acquire_within

    def late(lock: FencedLock, timeout: float, since: float) -> zkfence.Grant:
        if lock.name == "b":
            return acquire(lock, timeout, since)
        grant = acquire(lock, None, since)
        eventually(lambda: lock._session.now() > since + timeout, "the timeout expires after the first lock")
        return grant

    monkeypatch.setattr(FencedLock, "_acquire_within", late)
    with pytest.raises(LockTimeout, match=r"'b' was not free within 0\.2 s;"):
        locks.acquire(timeout=0.2)
    assert other.holder() is None
    assert other_b.holder() is None


@pytest.mark.parametrize("after_sending", [True, False])
def test_interrupt_at_any_step_releases_acquired_locks(
    locks: FencedLocks, nodes: Nodes, faults: Faults, after_sending: bool
) -> None:
    locks.acquire().release()
    faults.after_sending = after_sending
    for step in range(100):
        faults.effects.clear()
        faults.raise_at = step
        with suppress(KeyboardInterrupt):
            locks.acquire().release()
            break
        eventually(lambda: not nodes.contenders("a") + nodes.contenders("b"), f"free after step {step}")
    assert step >= 2, "there is a step for each lock"


def test_self_deadlock_is_detected_before_acquiring(
    locks: FencedLocks, zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    with FencedLock(zk, "b", namespace=zkfence_namespace):
        with pytest.raises(WouldDeadlock, match="'b'"):
            locks.acquire(timeout=TIMEOUT)
        assert nodes.epochs("a") == [], "lock a was never created"
        assert locks.try_acquire() is None


def test_reentrant_lock_set_reuses_held_locks(zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes) -> None:
    with FencedLocks(zk, ["a", "b"], namespace=zkfence_namespace, reentrant=True) as outer:
        with FencedLocks(zk, ["c", "b"], namespace=zkfence_namespace, reentrant=True) as inner:
            assert inner["b"].token == outer["b"].token
        outer.check()
        assert nodes.contenders("c") == []


def test_lost_lock_is_reported_without_affecting_others(
    zk: zkfence.Client, other_zk: KazooClient, zkfence_namespace: str, nodes: Nodes
) -> None:
    def work() -> None:
        with FencedLocks(zk, ["a", "b"], namespace=zkfence_namespace, raise_if_lost=True) as grants:
            other_zk.delete(grants["a"].path)
            assert grants["a"].lost.wait(TIMEOUT)
            grants["b"].check()
            with pytest.raises(LockLost, match="'a'"):
                grants.check()

    with pytest.raises(LockLost, match="'a'"):
        work()
    assert nodes.contenders("b") == []


def test_lock_lost_during_acquisition_is_reacquired(
    locks: FencedLocks, other_b: FencedLock, other_zk: KazooClient, nodes: Nodes, in_background: RunInBackground
) -> None:
    with other_b:
        waiting = in_background(lambda: locks.acquire(timeout=TIMEOUT))
        eventually(lambda: len(nodes.contenders("b")) == 2, "the set waits for lock b")
        (lost,) = nodes.contenders("a")
        other_zk.delete(lost)
    with waiting.result() as grants:
        grants.check()
        assert nodes.contenders("a") == [grants["a"].path] != [lost]


def test_interrupted_release_still_frees_all_locks(
    locks: FencedLocks, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    grants = locks.acquire()

    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(_grant, "leave_now", interrupted)
    with pytest.raises(KeyboardInterrupt):
        grants.release()
    eventually(lambda: not nodes.contenders("a") + nodes.contenders("b"), "both are free")


@pytest.mark.slow
def test_release_during_outage_waits_once_for_all_locks(
    zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[object] = []

    def leave_now(*arguments: Any) -> None:
        waits.append(arguments)
        leave(*arguments)

    leave = _grant.leave_now
    with (
        Proxy(zkfence_ensemble.nodes[0].address) as network,
        zkfence.connect(network.address, session_timeout=2.0) as zk,
    ):
        grants = FencedLocks(zk, ["a", "b", "c"], namespace=zkfence_namespace).acquire(timeout=TIMEOUT)
        network.refuse()
        monkeypatch.setattr(_grant, "leave_now", leave_now)
        grants.release()
        assert len(waits) == 1
        network.heal()
        eventually(lambda: not any(map(nodes.contenders, "abc")), "all are free")


@pytest.mark.parametrize(
    ("names", "error", "message"),
    [
        ("account-1", TypeError, r"names, such as \['account-1'\]"),
        ([], ValueError, "at least one name"),
        ([7], zkfence.InvalidName, "got int"),
    ],
)
def test_invalid_names_are_rejected(zk: zkfence.Client, names: Any, error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        FencedLocks(zk, names)
