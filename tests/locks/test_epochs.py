"""Tests for epochs, which keep tokens increasing when a lock's nodes are deleted or its counter is exhausted."""

import json
import threading
from collections.abc import Callable
from typing import Any

import pytest

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import EpochExhausted, FencedLock, ForeignNode, NamespaceDamaged
from zkfence._admin._repair import repair

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]


def next_token(lock: FencedLock) -> zkfence.Token:
    with lock.acquire(timeout=60) as grant:
        return grant.token


def test_deleted_lock_is_recreated_with_higher_epoch(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    first = next_token(lock)
    zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    second, third = next_token(other), next_token(lock)
    assert first < second < third
    assert second.epoch == first.epoch + 1


def test_deleted_counter_path_is_replaced_with_new_epoch(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str
) -> None:
    first = next_token(lock)
    zk.delete(f"{zkfence_namespace}/locks/a/{first.epoch}")
    second, third = next_token(lock), next_token(other)
    assert first < second < third
    assert nodes.epochs("a") == [first.epoch + 1]


def test_concurrent_lock_creation_yields_one_epoch(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes
) -> None:
    clients = [connect() for _ in range(4)]
    tokens: list[zkfence.Token] = []
    barrier = threading.Barrier(len(clients))

    def open_all(client: zkfence.Client) -> None:
        barrier.wait()
        tokens.extend(
            next_token(FencedLock(client, f"lock-{number}", namespace=zkfence_namespace)) for number in range(10)
        )

    threads = [threading.Thread(target=open_all, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(tokens) == 40
    epochs = [nodes.epochs(f"lock-{number}") for number in range(10)]
    assert all(len(each) == 1 for each in epochs), "every lock was opened once"


def test_tokens_increase_across_sequence_rollover(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch, nodes: Nodes
) -> None:
    monkeypatch.setattr(FencedLock, "_ceiling", 4)
    holders = Holders()

    def contend(client: zkfence.Client) -> None:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        for _ in range(12):
            with lock.acquire(timeout=60) as grant:
                holders.work(grant)

    threads = [threading.Thread(target=contend, args=(client,)) for client in (connect(), connect()) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    holders.check()
    assert len(holders.tokens) == 6 * 12
    assert all(token.sequence < 4 for token in holders.tokens)
    assert len(nodes.epochs("a")) >= 6 * 12 / 4
    assert nodes.contenders("a") == []


def test_waiter_blocks_on_holder_in_older_epoch(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch, nodes: Nodes,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    monkeypatch.setattr(FencedLock, "_ceiling", 1)
    with lock as grant:
        assert other.try_acquire() is None
        assert nodes.epochs("a") == [1, 2], "the lock rolled over while held"
        waiting = in_background(lambda: next_token(other))
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued in the next epoch")
        assert not waiting.done
    assert waiting.result() > grant.token


def test_unrelated_child_nodes_are_ignored(lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str) -> None:
    first = next_token(lock)
    for name in ("note", "x-", "x-12", "lock-0000000000", "y-0000000000", "x-00000000001"):
        zk.create(f"{zkfence_namespace}/locks/a/{first.epoch}/{name}")
    assert next_token(lock) > first


def test_foreign_node_occupying_next_sequence_number_raises(
    lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    first = next_token(lock)
    foreign = f"{zkfence_namespace}/locks/a/{first.epoch}/x-0000000002"
    zk.create(foreign)
    with pytest.raises(ForeignNode, match="x-0000000002") as caught:
        next_token(lock)
    assert caught.value.path == foreign
    zk.delete(foreign)
    assert next_token(lock) > first


def test_ephemeral_foreign_node_is_reported(lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str) -> None:
    first = next_token(lock)
    zk.create(f"{zkfence_namespace}/locks/a/{first.epoch}/x-0000000002", ephemeral=True)
    with pytest.raises(ForeignNode, match="x-0000000002"):
        next_token(lock)


def test_persistent_copy_of_contender_is_reported(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str
) -> None:
    """A tool that copies ZooKeeper trees can leave a node with valid contender data but no owning session."""
    with lock as grant:
        (contender,) = nodes.contenders("a")
        data, _ = zk.get(contender)
    zk.create(f"{zkfence_namespace}/locks/a/{grant.token.epoch}/x-0000000002", data)
    with pytest.raises(ForeignNode, match="x-0000000002"):
        next_token(lock)


def test_stale_cached_epoch_does_not_block_after_rollover(
    lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    """Creates under the cached counter path fail because the next node name is taken.

    The lock has already moved to the next epoch.
    """
    first = next_token(lock)
    path = f"{zkfence_namespace}/locks/a"
    zk.create(f"{path}/{first.epoch}/x-0000000002")
    roll = zk.transaction()
    roll.set_data(f"{zkfence_namespace}/epoch", str(first.epoch + 1).encode())
    roll.set_data(path, json.dumps({"v": 1, "epoch": first.epoch + 1}).encode())
    roll.create(f"{path}/{first.epoch + 1}")
    roll.commit()
    zk.create(f"{path}/{first.epoch}/x-0000000003")
    with pytest.raises(ForeignNode):  # queued in the new epoch, behind the old epoch's foreign nodes
        lock.acquire(timeout=60)
    zk.delete(f"{path}/{first.epoch}/x-0000000002")
    zk.delete(f"{path}/{first.epoch}/x-0000000003")
    assert next_token(lock).epoch == first.epoch + 1


def test_node_of_another_application_is_mentioned_before_deletion(lock, zk, zkfence_namespace):
    zk.create(f"{zkfence_namespace}/locks/nightly", makepath=True)
    with pytest.raises(NamespaceDamaged) as caught:
        lock.acquire(timeout=10)
    assert "another application" in str(caught.value).partition("delete")[0]
    assert zk.get_children(zkfence_namespace) == ["locks"]


def test_missing_locks_node_raises_until_recreated(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    before = next_token(lock)
    zk.delete(f"{zkfence_namespace}/locks", recursive=True)
    for each in (lock, other):
        with pytest.raises(NamespaceDamaged, match="recreate the node"):
            each.acquire(timeout=10)
    zk.create(f"{zkfence_namespace}/locks")
    assert next_token(other).epoch > before.epoch


@pytest.mark.parametrize(
    ("damage", "data"),
    [
        ("epoch", None),
        ("epoch", b""),
        ("epoch", b"seven"),
        ("epoch", b"0"),  # lower than the lock's epoch
        ("locks/a", b""),
        ("locks/a", b"{}"),
        ("locks/a", json.dumps({"v": 2, "epoch": 1}).encode()),
        ("locks/a", json.dumps({"v": 1, "epoch": "1"}).encode()),
        ("", json.dumps({"v": 2, "id": "x"}).encode()),
        ("", b"junk"),
    ],
)
def test_damaged_namespace_is_reported_and_left_unchanged(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes, zkfence_namespace: str, damage: str,
    data: bytes | None,
) -> None:  # fmt: skip
    next_token(lock)
    path = f"{zkfence_namespace}/{damage}".rstrip("/")
    if data is None:
        zk.delete(path)
    else:
        zk.set(path, data)
    with pytest.raises(NamespaceDamaged) as caught:
        next_token(other)
    assert caught.value.path == path
    if data is None:
        assert not zk.exists(path)
    else:
        assert zk.get(path)[0] == data
    assert nodes.epochs("a") == [1]
    eventually(lambda: nodes.contenders("a") == [], "no node is left")


def test_epoch_exhaustion_raises(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    next_token(lock)
    zk.set(f"{zkfence_namespace}/epoch", str(2**32 - 2).encode())
    zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    assert next_token(other).epoch == 2**32 - 1
    zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    with pytest.raises(EpochExhausted):
        next_token(other)


def test_existing_empty_node_is_initialized_as_namespace(
    lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    zk.create(zkfence_namespace)
    assert next_token(lock).dotted == "1.0"


def test_nested_namespace_creates_parent_nodes(zk: zkfence.Client, zkfence_namespace: str) -> None:
    assert next_token(FencedLock(zk, "a", namespace=f"{zkfence_namespace}/team/app")).dotted == "1.0"


def test_namespace_is_created_inside_chroot(
    connect: Callable[..., zkfence.Client], zk: zkfence.Client, zkfence_namespace: str
) -> None:
    zk.create(zkfence_namespace)
    with FencedLock(connect(zkfence_namespace), "a").acquire(timeout=60) as grant:
        assert grant.path == "/zkfence/locks/a/1/x-0000000000"
        assert zk.exists(f"{zkfence_namespace}{grant.path}")


def test_missing_chroot_raises(connect: Callable[..., zkfence.Client], zkfence_namespace: str) -> None:
    with pytest.warns(UserWarning, match="chroot"):
        client = connect(zkfence_namespace)
    with pytest.raises(zkfence.MissingChroot, match="create it first"):
        FencedLock(client, "a").acquire(timeout=60)


def test_recreated_namespace_has_new_id(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    def stamped(lock: FencedLock) -> str:
        with lock.acquire(timeout=60) as grant:
            return grant.stamp("r").lock

    before = stamped(lock)
    assert before == stamped(other)
    zk.delete(zkfence_namespace, recursive=True)
    after = stamped(lock)
    assert after != before
    assert after.partition("/")[2] == "a"
    assert stamped(other) == after, "the old namespace's cache is not used"


def test_paused_opening_does_not_lower_epoch_of_adopted_namespace(lock, other_zk, zkfence_namespace, faults):
    above = zkfence.Token.of(50, 0)

    def rebuild_before_increment(effect):
        if "/locks/a" in str(effect) and "SetData" in str(effect):
            faults.before = lambda effect: None
            other_zk.delete(zkfence_namespace, recursive=True)
            repair(other_zk, above, namespace=zkfence_namespace, namespace_id="lost")

    faults.before = rebuild_before_increment
    assert next_token(lock) > above
