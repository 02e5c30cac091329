"""Tests for node ownership: an acquisition recovers its own node after a lost response and never adopts another."""

import uuid
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock
from zkfence._core._layout import dump
from zkfence._core._operations import Batch, Children, Create, Effect, Get, Sync
from zkfence._locks import _lock_base
from zkfence._session._held_locks import HeldLocks

from .conftest import Background, Faults, Nodes, contender_in, force_slow_path

RunInBackground = Callable[[Callable[[], Any]], Background]


@pytest.mark.parametrize("lost", [1, 2])
def test_node_is_recovered_after_lost_create_response(
    lock: FencedLock, nodes: Nodes, faults: Faults, lost: int
) -> None:
    lock.acquire().release()
    faults.lost_replies = lost
    with lock.acquire(timeout=60) as grant:
        assert nodes.contenders("a") == [grant.path]
    eventually(lambda: nodes.contenders("a") == [], "no node is left")


def test_node_lookup_is_preceded_by_sync(lock: FencedLock, faults: Faults) -> None:
    """A lagging server could hide the first node, and a second node would then wait behind it indefinitely."""
    lock.acquire().release()
    faults.effects.clear()
    faults.lost_replies = 1
    lock.acquire(timeout=60).release()
    _, create, lookup = faults.effects[:3]
    assert contender_in(create)
    assert isinstance(lookup, Batch)
    assert isinstance(lookup.operations[0], Sync)


def test_lost_create_request_is_retried(lock: FencedLock, nodes: Nodes, faults: Faults) -> None:
    lock.acquire().release()
    faults.lost_requests = 2
    with lock.acquire(timeout=60) as grant:
        assert nodes.contenders("a") == [grant.path]


def test_release_removes_duplicate_node_from_delayed_create(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, faults: Faults
) -> None:
    lock.acquire().release()
    created: list[Create] = []
    faults.before = lambda effect: created.extend(filter(None, [contender_in(effect)]))
    faults.lost_requests = 1
    with lock.acquire(timeout=60) as grant:
        late = zk.create(created[0].path, created[0].data, ephemeral=True, sequence=True)
        assert nodes.contenders("a") == [grant.path, late]
    eventually(lambda: nodes.contenders("a") == [], "the duplicate node is deleted")


def watched_in(effect: Effect) -> str | None:
    """Return the path watched by a batch that creates no contender.

    Without contention, this is the path of the acquiring client's node.
    """
    if not isinstance(effect, Batch) or contender_in(effect):
        return None
    return next((each.path for each in effect.operations if isinstance(each, Get) and each.watch), None)


@pytest.fixture
def guid(monkeypatch: pytest.MonkeyPatch) -> str:
    """Make all acquisitions in the test use a fixed GUID, and return it."""
    guid = uuid.uuid4().hex
    monkeypatch.setattr(_lock_base, "fresh_id", lambda: guid)
    return guid


@pytest.fixture
def stale_node(lock: FencedLock, other_zk: KazooClient, guid: str) -> str:
    """Create a node with the test's GUID in another session, like one left by a session that has not yet expired."""
    with lock as grant:
        counter = grant.path.rpartition("/")[0]
    return other_zk.create(f"{counter}/x-", lock._contender(guid), ephemeral=True, sequence=True)


def test_node_of_other_session_with_same_guid_is_not_adopted(
    lock: FencedLock, other_zk: KazooClient, nodes: Nodes, faults: Faults, stale_node: str,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    faults.lost_requests = 1
    waiting = in_background(lambda: lock.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "a new node is queued behind the stale one")
    assert not waiting.done, "another session's node must not grant the lock"
    other_zk.delete(stale_node)
    grant: zkfence.Grant = waiting.result()
    assert nodes.contenders("a") == [grant.path] != [stale_node]
    grant.release()


def test_cleanup_keeps_node_of_other_session(lock: FencedLock, nodes: Nodes, faults: Faults, stale_node: str) -> None:
    # raise at the create, which follows the Ready effect
    faults.raise_at, faults.after_sending = len(faults.effects) + 1, False
    with pytest.raises(KeyboardInterrupt):
        lock.acquire(timeout=60)
    eventually(lambda: not lock._session.jobs._is_running, "the background cleanup finishes")
    assert nodes.contenders("a") == [stale_node]


def test_node_of_other_acquisition_in_same_session_is_not_reused(
    lock: FencedLock, nodes: Nodes, faults: Faults
) -> None:
    with lock as grant:
        faults.lost_requests = 1
        assert lock.try_acquire() is None
        grant.check()
        assert nodes.contenders("a") == [grant.path]


def test_lock_is_not_granted_if_node_is_deleted_before_final_read(
    lock: FencedLock, other_zk: KazooClient, nodes: Nodes, faults: Faults
) -> None:
    lock.acquire().release()
    force_slow_path(lock)
    deleted: list[str] = []

    def delete_own_node(effect: Effect) -> None:
        own = watched_in(effect)
        if own and not deleted:
            deleted.append(own)
            other_zk.delete(own)

    faults.before = delete_own_node
    with lock.acquire(timeout=60) as grant:
        assert deleted
        assert nodes.contenders("a") == [grant.path] != deleted


def test_lock_is_not_granted_on_node_of_expired_session(
    lock: FencedLock, zk: KazooClient, nodes: Nodes, faults: Faults, in_background: RunInBackground
) -> None:
    lock.acquire().release()
    force_slow_path(lock)
    session = lock._session
    real = session.session_id
    shown: list[str] = []

    def lose_the_session_once(effect: Effect) -> None:
        own = watched_in(effect)
        if contender_in(effect):
            session.session_id = real
        elif own and not shown:
            shown.append(own)
            session.session_id = None

    faults.before = lose_the_session_once
    waiting = in_background(lambda: lock.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter requeues")
    assert not waiting.done
    zk.delete(shown[0])
    grant: zkfence.Grant = waiting.result()
    assert [grant.path] == nodes.contenders("a")
    grant.release()


def test_try_acquire_with_lost_responses_leaves_no_node(
    lock: FencedLock, other: FencedLock, nodes: Nodes, faults: Faults
) -> None:
    with other as grant:
        for _ in range(10):
            faults.lost_replies = 1
            assert lock.try_acquire() is None
        eventually(lambda: nodes.contenders("a") == [grant.path], "only the holder's node is left")


def recreate_namespace(lock: FencedLock, zk: KazooClient, namespace: str) -> zkfence.Grant:
    """Delete the namespace and acquire ``lock`` to recreate it. The new node reuses the path of the old one."""
    zk.delete(namespace, recursive=True)
    return lock.acquire(timeout=60)


def test_late_release_keeps_node_in_recreated_namespace(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, zkfence_namespace: str
) -> None:
    old = lock.acquire()
    new = recreate_namespace(other, zk, zkfence_namespace)
    assert new.path == old.path
    assert old.lost.wait(60)
    old.release()
    assert nodes.contenders("a") == [new.path]
    new.release()


def test_waiter_does_not_adopt_other_node_at_its_old_path(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, faults: Faults, zkfence_namespace: str,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    """The namespace is recreated after the waiter creates its node but before it first reads it."""
    zk.create(f"{zkfence_namespace}/epoch", b"1", makepath=True)
    zk.set(zkfence_namespace, dump(id="old"))
    zk.create(f"{zkfence_namespace}/locks/a/1", makepath=True)  # an unused lock, so the node gets number 0
    zk.set(f"{zkfence_namespace}/locks/a", dump(epoch=1))
    made: list[zkfence.Grant] = []

    def recreate_before_read(effect: Effect) -> None:
        if watched_in(effect) and not made:
            made.append(None)  # type: ignore[arg-type]  # prevent recursion through `other`
            made[0] = recreate_namespace(other, zk, zkfence_namespace)

    faults.before = recreate_before_read
    waiting = in_background(lambda: lock.acquire(timeout=60))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter requeues")
    assert not waiting.done
    made[0].release()
    waiting.result().release()


def test_release_after_reconnect_verifies_node_before_deleting(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """The namespace is recreated while the holder is disconnected, so the holder misses the watch event."""
    old = lock.acquire()
    monkeypatch.setattr(HeldLocks, "node_changed", lambda held, path, deleted: None)
    new = recreate_namespace(other, zk, zkfence_namespace)
    assert new.path == old.path
    lock._session.connection += 1
    old.release()
    assert nodes.contenders("a") == [new.path]
    new.release()


def test_grant_detects_loss_when_node_path_was_reused(
    lock: FencedLock, zk: KazooClient, other_zk: KazooClient, zkfence_namespace: str
) -> None:
    old = lock.acquire()
    new = recreate_namespace(lock, zk, zkfence_namespace)
    assert new.path == old.path
    old.release()
    other_zk.delete(new.path)
    assert new.lost.wait(60)


def test_lock_is_not_granted_if_node_is_deleted_while_reading_older_epochs(
    lock: FencedLock, other_zk: KazooClient, nodes: Nodes, faults: Faults
) -> None:
    with lock as grant:
        counter = grant.path.rpartition("/")[0]
    other_zk.delete(counter)  # force a rollover, after which older epochs must be read
    other_zk.create(f"{counter.rpartition('/')[0]}/0")  # they are not read if the lock has no children
    deleted: list[str] = []

    def delete_own_node(effect: Effect) -> None:
        first = effect.operations[0] if isinstance(effect, Batch) else None
        if isinstance(first, Children) and first.path.endswith("/locks/a") and not deleted:
            deleted.extend(nodes.contenders("a"))
            other_zk.delete(deleted[0])

    faults.before = delete_own_node
    with lock.acquire(timeout=60) as grant:
        assert deleted
        assert nodes.contenders("a") == [grant.path] != deleted
