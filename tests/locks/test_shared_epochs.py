"""Tests for the epoch shared by concurrently created locks. Each lock's tokens must still increase."""

import pytest
from kazoo.security import make_acl

from tests.tools.shared_epoch import lose_race_for_epoch
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedSemaphore, NamespaceDamaged, Token
from zkfence._admin._repair import repair
from zkfence._core._layout import Layout
from zkfence._core._operations import Batch, Delete, Multi, SetData, WaitConnected
from zkfence._core._repair import raise_cutoff
from zkfence._locks._lock import run_steps
from zkfence._session._session import Session

from .conftest import break_connection


@pytest.fixture
def token(zkfence_namespace):
    def token(client, name):
        with FencedLock(client, name, namespace=zkfence_namespace).acquire(timeout=60) as grant:
            return grant.token

    return token


def test_locks_created_in_shared_epoch_do_not_write_epoch_node(zk, other_zk, zkfence_namespace, token):
    lose_race_for_epoch(zk, zkfence_namespace)
    before = zk.get(f"{zkfence_namespace}/epoch")
    for name in "abc":
        assert token(zk, name) + 1 == token(other_zk, name)
    assert zk.get(f"{zkfence_namespace}/epoch") == before


def test_semaphore_slots_have_distinct_tokens(zk, zkfence_namespace):
    lose_race_for_epoch(zk, zkfence_namespace)
    semaphore = FencedSemaphore(zk, "a", permits=2, namespace=zkfence_namespace)
    with semaphore as first, semaphore as second:
        assert first.token != second.token


@pytest.mark.parametrize("then", ["nothing", "delete", "delete and reopen"])
def test_tokens_increase_if_other_client_uses_lock_during_creation(
    zk, other_zk, zkfence_namespace, token, faults, then
):
    for step in range(1, 5):  # the lock is held after step 4
        lose_race_for_epoch(zk, zkfence_namespace)
        name, earlier = f"lock-{step}", []

        def interfere(effect, name=name, step=step, earlier=earlier):
            if len(faults.effects) == step:
                faults.before = lambda effect: None
                earlier.append(token(other_zk, name))
                if then != "nothing":
                    other_zk.delete(f"{zkfence_namespace}/locks/{name}", recursive=True)
                if then == "delete and reopen":
                    earlier.append(token(other_zk, name))

        faults.effects.clear()
        faults.before = interfere
        assert token(zk, name) > max(earlier, default=0)


@pytest.mark.parametrize("after_sending", [False, True])
def test_interrupted_creation_leaves_usable_lock(zk, other_zk, zkfence_namespace, token, faults, after_sending):
    lose_race_for_epoch(zk, zkfence_namespace)
    for step in range(4):
        name = f"lock-{step}"
        faults.effects.clear()
        faults.raise_at, faults.after_sending = step, after_sending
        with pytest.raises(KeyboardInterrupt):
            token(zk, name)
        faults.raise_at = None
        counter, path = str(token(other_zk, name).epoch), f"{zkfence_namespace}/locks/{name}"
        eventually(lambda path=path, counter=counter: zk.get_children(path) == [counter], "the marker is removed")


def test_create_and_downgrade_need_no_write_permission(zk, zkfence_namespace):
    lose_race_for_epoch(zk, zkfence_namespace)
    acl = [make_acl("world", "anyone", read=True, create=True, delete=True)]
    FencedLock(zk, "a", namespace=zkfence_namespace, acl=acl).acquire(timeout=60).downgrade().release()


def test_shared_epoch_is_discarded_after_restore(zk, other_zk, zkfence_namespace, token, faults):
    """A client sees a restore as a reconnect after which ``/epoch`` is lower."""
    epoch, session = lose_race_for_epoch(zk, zkfence_namespace), Session.of(zk)

    def restore(effect):
        if isinstance(effect, WaitConnected):
            faults.before, connection = lambda effect: None, session.connection
            other_zk.set(f"{zkfence_namespace}/epoch", b"%d" % (epoch - 1))
            break_connection(zk)
            eventually(lambda: session.connection != connection and zk.connected, "the client reconnects")

    faults.before = restore
    first = token(zk, "a")
    zk.delete(f"{zkfence_namespace}/locks/a", recursive=True)
    assert token(other_zk, "a") > first


def before_transaction(faults, matches, action):
    """Call ``action`` once, just before the client sends a transaction with an operation that ``matches``."""

    def before(effect):
        first = effect.operations[0] if isinstance(effect, Batch) else None
        if isinstance(first, Multi) and any(map(matches, first.operations)):
            faults.before = lambda effect: None
            action()

    faults.before = before


def test_lock_is_not_opened_in_shared_epoch_after_repair_has_begun(zk, other_zk, zkfence_namespace, token, faults):
    lose_race_for_epoch(zk, zkfence_namespace)
    before_transaction(
        faults,
        lambda operation: isinstance(operation, Delete),  # of the marker, as the lock is opened
        lambda: run_steps(Session.of(other_zk), raise_cutoff, Layout(zkfence_namespace), 100),
    )
    assert token(zk, "a").epoch > 100


def test_lock_is_not_reopened_while_another_client_holds_it_in_a_shared_epoch(
    zk, other_zk, zkfence_namespace, token, faults
):
    """The other client does not write ``/epoch``, so only the version of the lock's node reveals the race."""
    path = f"{zkfence_namespace}/locks/a"
    zk.delete(f"{path}/{token(zk, 'a').epoch}")
    lose_race_for_epoch(other_zk, zkfence_namespace)
    lock, rival = (FencedLock(client, "a", namespace=zkfence_namespace) for client in (zk, other_zk))
    held = []
    before_transaction(
        faults,
        lambda operation: isinstance(operation, SetData) and operation.path == path,
        lambda: held.append(rival.acquire(timeout=60)),
    )
    assert lock.try_acquire() is None
    held[0].release()
    assert token(zk, "a") > held[0].token


def test_delayed_increment_does_not_lower_epoch_of_adopted_namespace(zk, other_zk, zkfence_namespace, token, faults):
    """``/epoch`` has version 0 in both namespaces, so only the version of the namespace node distinguishes them."""
    epoch_path = f"{zkfence_namespace}/epoch"

    def rebuild():
        other_zk.delete(zkfence_namespace, recursive=True)
        repair(other_zk, Token.of(100, 0), namespace=zkfence_namespace, namespace_id="lost")

    before_transaction(faults, lambda each: isinstance(each, SetData) and each.path == epoch_path, rebuild)
    lose_race_for_epoch(zk, zkfence_namespace)
    assert token(other_zk, "a").epoch > 100


def test_lock_above_the_last_issued_epoch_is_not_joined(zk, other_zk, zkfence_namespace, token):
    """After one existing lock, a session reads only the next lock's node, and compares it with the cached epoch."""
    first, _ = token(other_zk, "a"), token(other_zk, "b")
    other_zk.set(f"{zkfence_namespace}/epoch", b"%d" % first.epoch)
    token(zk, "a")
    with pytest.raises(NamespaceDamaged, match="lower than epoch"):
        token(zk, "b")
