"""Tests for temporary locks: ZooKeeper removes them when idle, and their tokens still increase."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest
from kazoo.exceptions import NoNodeError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

import zkfence
from tests.tools.shared_epoch import lose_race_for_epoch
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, FencedLocks, FencedReadLock, FencedSemaphore, aio
from zkfence._core._operations import Batch, ConnectionLost, Multi, Replies
from zkfence._session._driver import Driver
from zkfence.testing import MemoryZooKeeper


@pytest.fixture
def options(zkfence_namespace):
    return {"namespace": zkfence_namespace, "temporary": True}


@pytest.fixture
def token(options):
    def token(client, name, **overrides):
        with FencedLock(client, name, **options | overrides).acquire(timeout=TIMEOUT) as grant:
            return grant.token

    return token


@pytest.fixture
def wait_for_removal(other_zk, zkfence_namespace):
    def wait(*, kept=()):
        locks = f"{zkfence_namespace}/locks"
        eventually(lambda: sorted(other_zk.get_children(locks)) == sorted(kept), "the idle locks are removed")

    return wait


@pytest.fixture(params=["own epoch", "shared epoch", "renewed epoch"])
def prepare(request, zk, other_zk, zkfence_namespace, token):
    """Return a function that makes ``zk`` use the parametrized kind of epoch for its next new lock."""
    token(zk, "first")

    def prepare():
        if request.param != "own epoch":
            lose_race_for_epoch(zk, zkfence_namespace)
        if request.param == "renewed epoch":
            create_and_delete_lock(other_zk, zkfence_namespace)

    return prepare


def create_and_delete_lock(client, namespace):
    FencedLock(client, "deleted", namespace=namespace).acquire().release()
    client.delete(f"{namespace}/locks/deleted", recursive=True)


def test_all_lock_kinds_are_removed_and_recreated_with_higher_token(zk, options, wait_for_removal):
    async def acquire_in_a_task():
        async with aio.FencedLock(zk, "task", **options) as grant:
            return grant.token

    def tokens():
        with (
            FencedLock(zk, "writer", **options) as writer,
            writer.downgrade() as former_writer,
            FencedReadLock(zk, "reader", **options) as reader,
            FencedSemaphore(zk, "semaphore", permits=1, **options) as permit,
            FencedLocks(zk, ["a", "b"], **options) as several,
        ):
            grants = [former_writer, reader, permit, *several.values()]
            return [*(grant.token for grant in grants), asyncio.run(acquire_in_a_task())]

    before = tokens()
    wait_for_removal()
    assert all(new > old for new, old in zip(tokens(), before, strict=True))
    wait_for_removal()


def test_held_and_permanent_locks_are_not_removed(zk, other_zk, options, token, wait_for_removal):
    permanent = token(zk, "permanent", temporary=False)
    assert token(other_zk, "permanent") == permanent + 1
    with FencedLock(zk, "held", **options) as grant:
        token(zk, "idle")
        wait_for_removal(kept=["held", "permanent"])
        assert FencedLock(other_zk, "held", **options).try_acquire() is None
        assert token(zk, "permanent") == permanent + 2
        grant.check()


@pytest.mark.parametrize("temporary", [True, False])
def test_lock_can_be_acquired_after_counter_path_is_removed(
    zk, other_zk, zkfence_namespace, token, wait_for_removal, temporary
):
    lock = f"{zkfence_namespace}/locks/a"
    with FencedLock(zk, "a", namespace=zkfence_namespace, temporary=True) as grant:
        other_zk.create(f"{lock}/pin")  # keeps the server from removing the lock's node
    eventually(lambda: other_zk.get_children(lock) == ["pin"], "the counter path is removed")
    assert token(zk, "a", temporary=temporary) > grant.token
    other_zk.delete(f"{lock}/pin")
    token(zk, "idle")
    wait_for_removal(kept=[] if temporary else ["a"])


def test_lock_is_removed_after_counter_overflow(zk, token, wait_for_removal, monkeypatch):
    monkeypatch.setattr(FencedLock, "_ceiling", 2)
    tokens = [token(zk, "a") for _ in range(5)]
    assert tokens == sorted(set(tokens))
    wait_for_removal()


@pytest.mark.parametrize("after_sending", [False, True])
def test_interrupted_creation_leaves_no_nodes(zk, token, prepare, faults, wait_for_removal, after_sending):
    for step in range(5):
        prepare()
        faults.effects.clear()
        faults.raise_at, faults.after_sending = step, after_sending
        with suppress(KeyboardInterrupt):
            token(zk, f"lock-{step}")
        faults.raise_at = None
    wait_for_removal()


@pytest.mark.parametrize("is_applied", [False, True])
def test_lock_creation_survives_connection_loss_during_transaction(
    zk, token, prepare, wait_for_removal, monkeypatch, is_applied
):
    send, until_loss = Driver._send, count(1)

    def lossy_send(driver, batch):
        if not isinstance(batch.operations[0], Multi) or next(until_loss):
            return send(driver, batch)
        if is_applied:
            send(driver, batch)
        return Replies(0.0, (ConnectionLost(),) * len(batch.operations))

    monkeypatch.setattr(Driver, "_send", lossy_send)
    for step in range(3):
        until_loss = count(1)
        prepare()
        until_loss = count(-step)
        token(zk, f"lock-{step}")
    wait_for_removal()


def test_tokens_increase_despite_concurrent_removal_at_any_step(
    zk, other_zk, zkfence_namespace, options, token, prepare, faults
):
    for step in range(1, 6):
        prepare()
        name, tokens = f"lock-{step}", []

        def interfere(effect, name=name, step=step, tokens=tokens):
            if len(faults.effects) == step:
                faults.before = lambda effect: None
                if grant := FencedLock(other_zk, name, **options).try_acquire():
                    tokens.append(grant.token)
                    grant.release()
                    with suppress(NoNodeError):
                        other_zk.delete(f"{zkfence_namespace}/locks/{name}", recursive=True)

        faults.effects.clear()
        faults.before = interfere
        tokens.append(token(zk, name))
        faults.before = lambda effect: None
        with suppress(NoNodeError):
            other_zk.delete(f"{zkfence_namespace}/locks/{name}", recursive=True)
        tokens.append(token(other_zk, name))
        assert tokens == sorted(set(tokens))


def test_creation_needs_no_retry_under_concurrent_lock_churn(zk, other_zk, zkfence_namespace, options, token, faults):
    token(zk, "first")
    lose_race_for_epoch(zk, zkfence_namespace)
    round_trips = []

    def compete(effect):
        if isinstance(effect, Batch):
            round_trips.append(effect)
            assert len(round_trips) <= 3
            faults.before = lambda effect: None
            create_and_delete_lock(other_zk, zkfence_namespace)
            faults.before = compete

    faults.before = compete
    for name in "abc":
        round_trips.clear()
        FencedLock(zk, name, **options).acquire(timeout=TIMEOUT).release()


def test_partly_removed_lock_is_reopened_despite_epoch_contention(zk, other_zk, zkfence_namespace, token, faults):
    """A distant client: another one opens a lock between any two of its requests."""
    earlier = token(zk, "a", temporary=False)  # permanent, so the server keeps the lock's node
    other_zk.delete(f"{zkfence_namespace}/locks/a/{earlier.epoch}")
    names = iter(range(20))

    def compete(effect):
        faults.before = lambda effect: None
        token(other_zk, f"other-{next(names)}")
        faults.before = compete

    faults.before = compete
    assert token(zk, "a") > earlier


def test_partly_removed_lock_is_reopened_without_delete_permission(zk, zkfence_namespace, token):
    earlier = token(zk, "a", temporary=False)
    zk.delete(f"{zkfence_namespace}/locks/a/{earlier.epoch}")
    locks = f"{zkfence_namespace}/locks"
    zk.set_acls(locks, [make_acl("world", "anyone", read=True, create=True, admin=True)])
    try:
        assert token(zk, "a") > earlier
    finally:
        zk.set_acls(locks, OPEN_ACL_UNSAFE)


def test_temporary_lock_works_with_plain_client_and_chroot(zkfence_ensemble, zk, zkfence_namespace):
    zk.ensure_path(zkfence_namespace)
    with zkfence_ensemble.client(hosts=zkfence_ensemble.hosts + zkfence_namespace, session_timeout=30) as plain:
        FencedLock(plain, "a", temporary=True).acquire().release()
        eventually(lambda: not plain.get_children("/zkfence/locks"), "the lock is removed")


def test_memory_zookeeper_removes_idle_locks():
    with MemoryZooKeeper() as server, zkfence.connect(server.hosts, session_timeout=30) as zk:
        with FencedLock(zk, "held", temporary=True), FencedLock(zk, "a", temporary=True) as first:
            first.release()
            eventually(lambda: zk.get_children("/zkfence/locks") == ["held"], "the idle lock is removed")
        with FencedLock(zk, "a", temporary=True) as second:
            assert second.token > first.token


def test_temporary_must_be_boolean(zk):
    with pytest.raises((TypeError, ValueError), match="temporary"):
        FencedLock(zk, "a", temporary=60)
