"""Tests for `FencedSemaphore`: each holder gets a separate slot, and each slot's tokens increase."""

import itertools
import random
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import (
    FencedLock,
    FencedReadLock,
    FencedSemaphore,
    Grant,
    InvalidName,
    LockTimeout,
    MixedKinds,
    WouldDeadlock,
)
from zkfence._core._cache import Cache
from zkfence._core._operations import (
    Backoff,
    Batch,
    Delete,
    Effect,
    Exists,
    Operation,
    WaitChanged,
)
from zkfence._locks._lock_base import LockBase
from zkfence_receivers import MemoryReceiver, StaleToken, WrongLock

from .conftest import Background, Faults, LockQueue, Nodes, contender_in

RunInBackground = Callable[[Callable[[], Any]], Background]
Connect = Callable[..., zkfence.Client]
Make = Callable[..., FencedSemaphore]


@pytest.fixture
def semaphore(zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str) -> Make:
    """Return a factory for semaphores with the same name, in either of two sessions."""

    def make(permits: int = 2, session: int = 0) -> FencedSemaphore:
        return FencedSemaphore((zk, other_zk)[session], "s", permits=permits, namespace=zkfence_namespace)

    return make


class SemaphoreNodes:
    """Helper that lists the semaphore's existing permit and slot nodes."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes

    def permits(self) -> list[str]:
        return self.nodes.contenders("s")

    def slots(self, permits: int) -> list[str]:
        return [path for slot in range(permits) for path in self.nodes.contenders(f"s%23{slot}")]

    def all(self, permits: int = 2) -> list[str]:
        return self.permits() + self.slots(permits)


@pytest.fixture
def semaphore_nodes(nodes: Nodes) -> SemaphoreNodes:
    return SemaphoreNodes(nodes)


def release_all(grants: Sequence[Grant]) -> None:
    for grant in grants:
        grant.release()


# --- acquiring permits ---


def test_each_permit_holder_gets_distinct_slot(semaphore: Make, semaphore_nodes: SemaphoreNodes) -> None:
    grants = [semaphore(3, number % 2).acquire(timeout=60) for number in range(3)]
    assert sorted(grant.slot or 0 for grant in grants) == [0, 1, 2]
    assert {grant.lock_name for grant in grants} == {"s#0", "s#1", "s#2"}
    assert semaphore(3, 1).try_acquire() is None
    with pytest.raises(LockTimeout):
        semaphore(3, 1).acquire(timeout=0.1)
    grants[1].release()
    with semaphore(3, 1).acquire(timeout=60) as grant:
        assert grant.slot == grants[1].slot
        assert grant.token > grants[1].token
    release_all(grants)
    assert semaphore_nodes.all(3) == []


def test_single_permit_behaves_like_lock(semaphore: Make, semaphore_nodes: SemaphoreNodes) -> None:
    tokens = []
    for number in range(4):
        with semaphore(1, number % 2).acquire(timeout=60) as grant:
            assert grant.slot == 0
            assert semaphore(1, 1 - number % 2).try_acquire() is None
            tokens.append(grant.token)
    assert tokens == sorted(set(tokens))
    assert semaphore_nodes.all(1) == []


def test_waiters_are_admitted_in_fifo_order(semaphore: Make, queue: LockQueue) -> None:
    rng = random.Random(1)
    holders = [queue.enqueue(semaphore(3, number % 2)) for number in range(3)]
    waiting = [queue.enqueue(semaphore(3, number % 2)) for number in range(6)]
    while waiting:
        leaving = rng.choice(holders)
        holders.remove(leaving)
        leaving.release()
        holders.append(waiting.pop(0))
        assert holders[-1].grant.remaining() > 0
        queue.settle()
        assert not any(acquirer.granted for acquirer in waiting)
        assert len({acquirer.grant.slot for acquirer in holders}) == 3
    for acquirer in holders:
        acquirer.release()


def test_concurrent_holders_never_exceed_permits(
    connect: Connect, zkfence_namespace: str, semaphore_nodes: SemaphoreNodes
) -> None:
    permits, rounds, threads_of_each = 3, 6, 10
    holders = Holders()
    failures: list[BaseException] = []

    def work(lock: FencedSemaphore) -> None:
        try:
            for _ in range(rounds):
                with lock.acquire(timeout=60) as grant:
                    assert grant.slot in range(permits)
                    holders.work(grant)
        except BaseException as error:
            failures.append(error)

    shared = FencedSemaphore(connect(), "s", permits=permits, namespace=zkfence_namespace)
    client = connect()
    own = [FencedSemaphore(client, "s", permits=permits, namespace=zkfence_namespace) for _ in range(threads_of_each)]
    threads = [threading.Thread(target=work, args=(lock,)) for lock in ([shared] * threads_of_each + own)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures
    holders.check()
    assert len(holders.tokens) == 2 * threads_of_each * rounds
    assert semaphore_nodes.all(permits) == []


def test_acquire_cost_does_not_grow_with_permits(
    semaphore: Make, zk: zkfence.Client, faults: Faults, semaphore_nodes: SemaphoreNodes
) -> None:
    lock = semaphore(1000)
    grants = []
    for _ in range(40):
        effects = len(faults.effects)
        grants.append(lock.acquire(timeout=60))
        assert len(faults.effects) - effects < 40
    assert len({grant.slot for grant in grants}) == 40
    release_all(grants)
    assert semaphore_nodes.permits() == []


@pytest.mark.parametrize("permits", [0, -1, 1001, True, 2.0, "2", None])
def test_invalid_permits_are_rejected(zk: zkfence.Client, permits: Any) -> None:
    with pytest.raises(ValueError, match="permits"):
        FencedSemaphore(zk, "s", permits=permits)


def test_name_length_limit_includes_slot_suffix(zk: zkfence.Client) -> None:
    FencedSemaphore(zk, "x" * 251, permits=1000)
    with pytest.raises(InvalidName):
        FencedSemaphore(zk, "x" * 252, permits=1000)


# --- fencing at a receiver ---


def test_fencing_applies_per_slot(semaphore: Make, other_zk: KazooClient) -> None:
    store = MemoryReceiver()
    one, two = semaphore().acquire(timeout=60), semaphore(session=1).acquire(timeout=60)
    slots = {grant.slot: store.claim(f"resource-{grant.slot}", grant) for grant in (one, two)}
    assert len(slots) == 2
    for number in range(3):
        for handle in slots.values():
            handle.write(b"%d" % number)
    with pytest.raises(WrongLock):
        store.claim(f"resource-{one.slot}", two)
    late = one.stamp(f"resource-{one.slot}")
    other_zk.delete(one.path)
    assert one.lost.wait(60)
    one.release()
    with semaphore(session=1).acquire(timeout=60) as successor:
        assert successor.slot == one.slot
        report = store.claim(f"resource-{successor.slot}", successor)
        with pytest.raises(StaleToken):
            store.apply_stamped(f"resource-{one.slot}", b"late", late)
        report.write(b"next")
        slots[two.slot].write(b"still")
    two.release()


# --- mixed lock kinds ---


@pytest.mark.parametrize("other", ["more permits", "lock", "reader"])
def test_mixed_kinds_raise_and_leave_no_node(
    semaphore: Make, other_zk: zkfence.Client, zkfence_namespace: str, semaphore_nodes: SemaphoreNodes, other: str
) -> None:
    mixed = {
        "more permits": semaphore(3, 1),
        "lock": FencedLock(other_zk, "s", namespace=zkfence_namespace),
        "reader": FencedReadLock(other_zk, "s", namespace=zkfence_namespace),
    }[other]
    for first, second in ((semaphore(2), mixed), (mixed, semaphore(2))):
        with first.acquire(timeout=60):
            held = semaphore_nodes.all(3)
            with pytest.raises(MixedKinds) as caught:
                second.acquire(timeout=60)
            assert caught.value.path == semaphore_nodes.permits()[0]
            with pytest.raises(MixedKinds):
                second.try_acquire()
            eventually(lambda held=held: semaphore_nodes.all(3) == held, "the rejected client leaves no node")
    with mixed.acquire(timeout=60):
        pass
    assert semaphore_nodes.all(3) == []


# --- release and loss ---


def test_slot_is_released_before_permit(semaphore: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """This order ensures that the next permit holder finds a free slot."""
    lock = semaphore()
    grant = lock.acquire(timeout=60)
    sent: list[Operation] = []
    kazoo = lock._session.kazoo
    send = kazoo.send

    def record(operations: Sequence[Operation], *rest: Any) -> Any:
        sent.extend(operations)
        return send(operations, *rest)

    monkeypatch.setattr(kazoo, "send", record)
    grant.release()
    assert [each.path.rpartition("/")[2][0] for each in sent if isinstance(each, Delete)] == ["x", "s"]


def test_session_expiry_passes_permits_to_waiters(
    connect: Connect, semaphore: Make, queue: LockQueue, semaphore_nodes: SemaphoreNodes, zkfence_namespace: str,
    end_session: Callable[[KazooClient], None],
) -> None:  # fmt: skip
    third = connect()
    expiring = [queue.enqueue(FencedSemaphore(third, "s", permits=2, namespace=zkfence_namespace)) for _ in range(2)]
    waiting = [queue.enqueue(semaphore(2, number)) for number in range(2)]
    assert not any(acquirer.granted for acquirer in waiting)
    end_session(third)
    assert {acquirer.grant.slot for acquirer in waiting} == {0, 1}
    for acquirer in expiring:
        assert acquirer.grant.lost.wait(60)
        assert all(
            acquirer.grant.token < next_acquirer.grant.token
            for next_acquirer in waiting
            if slots_equal(acquirer, next_acquirer)
        )
        acquirer.release()
    for acquirer in waiting:
        acquirer.grant.check()
        acquirer.release()
    assert semaphore_nodes.all() == []


def slots_equal(one: Any, two: Any) -> bool:
    return bool(one.grant.slot == two.grant.slot)


@pytest.mark.parametrize("deleted", ["slot", "permit"])
def test_losing_slot_or_permit_frees_both(
    semaphore: Make, other_zk: KazooClient, semaphore_nodes: SemaphoreNodes, deleted: str
) -> None:
    """The remaining node is deleted even without `release()`, because it would needlessly block other clients."""
    grant, other = semaphore().acquire(timeout=60), semaphore(session=1).acquire(timeout=60)
    mine = [
        path
        for path in semaphore_nodes.all()
        if other_zk.get(path)[1].ephemeralOwner == semaphore()._session.session_id
    ]
    permit, slot = mine
    assert slot == grant.path
    other_zk.delete(slot if deleted == "slot" else permit)
    assert grant.lost.wait(60)
    eventually(lambda: not set(mine) & set(semaphore_nodes.all()), "the other node is deleted too")
    other.check()
    with semaphore().acquire(timeout=60) as again:
        assert again.slot == grant.slot
        grant.release()
        again.check()
    other.release()
    assert semaphore_nodes.all() == []


def test_waiter_requeues_if_permit_is_deleted_during_slot_search(
    semaphore: Make, other_zk: KazooClient, semaphore_nodes: SemaphoreNodes, faults: Faults
) -> None:
    lock = semaphore()
    deleted: list[str] = []

    def before(effect: Effect) -> None:
        if not deleted and isinstance(effect, Batch) and any(isinstance(each, Exists) for each in effect.operations):
            deleted.extend(semaphore_nodes.permits())
            other_zk.delete(deleted[0])

    faults.before = before
    with lock.acquire(timeout=60) as grant:
        grant.check()
        assert len(deleted) == 1
        assert semaphore_nodes.permits() != deleted
        assert semaphore_nodes.slots(2) == [grant.path]
    assert semaphore_nodes.all() == []


@pytest.mark.parametrize("moment", ["looking", "taking"])
def test_session_expiry_during_slot_search_is_retried(
    semaphore: Make, zk: zkfence.Client, semaphore_nodes: SemaphoreNodes, faults: Faults, moment: str,
    end_session: Callable[[KazooClient], None],
) -> None:  # fmt: skip
    lock = semaphore()
    lock.acquire(timeout=60).release()
    ended: list[int | None] = []

    def before(effect: Effect) -> None:
        operations = effect.operations if isinstance(effect, Batch) else ()
        create = contender_in(effect)
        looking = any(isinstance(each, Exists) for each in operations)
        if not ended and (looking if moment == "looking" else create and "%23" in create.path):
            ended.append(lock._session.session_id)
            end_session(zk)
            eventually(lambda: lock._session.session_id not in (None, ended[0]), "a new session starts")

    faults.before = before
    with lock.acquire(timeout=60) as grant:
        assert ended
        grant.check()
        assert len(semaphore_nodes.permits()) == 1
        assert semaphore_nodes.slots(2) == [grant.path]
    assert semaphore_nodes.all() == []


def test_timeout_leaves_no_permit_or_slot(semaphore: Make, semaphore_nodes: SemaphoreNodes) -> None:
    grants = [semaphore().acquire(timeout=60), semaphore(session=1).acquire(timeout=60)]
    held = semaphore_nodes.all()
    for _ in range(10):
        with pytest.raises(LockTimeout):
            semaphore(session=1).acquire(timeout=0.05)
        assert semaphore(session=1).try_acquire() is None
    eventually(lambda: semaphore_nodes.all() == held, "only the holders' nodes are left")
    release_all(grants)


class Interrupt(BaseException):
    pass


@pytest.mark.parametrize("after_sending", [False, True], ids=["before sending", "after sending"])
@pytest.mark.parametrize("held", [False, True], ids=["free", "held"])
def test_interrupt_at_any_point_leaves_no_permit_or_slot(
    semaphore: Make, semaphore_nodes: SemaphoreNodes, faults: Faults, held: bool, after_sending: bool,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    other = semaphore(1, 1)
    other.acquire(timeout=60).release()
    faults.error, faults.after_sending = Interrupt(), after_sending
    interrupted = 0
    for point in itertools.count():
        lock = semaphore(1)
        lock._session.cache = Cache(lock._session)  # an empty cache forces the slowest path
        faults.raise_at = None
        grant = other.acquire(timeout=60) if held else None
        faults.effects.clear()
        faults.raise_at = point
        waiting = in_background(lambda lock=lock: lock.acquire(timeout=60))
        if grant is not None:
            eventually(
                lambda waiting=waiting: (
                    waiting.done or (faults.effects and isinstance(faults.effects[-1], WaitChanged))
                ),
                "the waiter is blocked or interrupted",
            )
            grant.release()
        try:
            waiting.result().release()
        except Interrupt:
            interrupted += 1
        eventually(lambda: semaphore_nodes.all(1) == [], f"no node is left after interrupt {point}")
        if len(faults.effects) <= point:
            break
    assert interrupted >= (10 if held else 8)


# --- try_acquire ---


def test_concurrent_try_acquire_gets_all_free_permits(connect: Connect, zkfence_namespace: str) -> None:
    permits = 4
    clients = [connect() for _ in range(2)]
    locks = [
        FencedSemaphore(clients[number % 2], "s", permits=permits, namespace=zkfence_namespace)
        for number in range(permits)
    ]
    barrier = threading.Barrier(permits)
    missed: list[int] = []

    def work(lock: FencedSemaphore) -> None:
        for turn in range(8):
            barrier.wait()
            grant = lock.try_acquire()
            if grant is None:
                missed.append(turn)
            barrier.wait()
            if grant is not None:
                grant.release()

    threads = [threading.Thread(target=work, args=(lock,)) for lock in locks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not missed


def test_try_acquire_retries_briefly_occupied_slot(
    semaphore: Make, other_zk: KazooClient, zkfence_namespace: str, faults: Faults
) -> None:
    lock = semaphore(1)
    lock.acquire(timeout=60).release()
    counter = f"{zkfence_namespace}/locks/s%230/2"
    passing: list[str] = []

    def before(effect: Effect) -> None:
        create = contender_in(effect)
        if create and "%23" in create.path and not passing:
            passing.append(other_zk.create(f"{counter}/x-", b"{}", ephemeral=True, sequence=True))
        elif passing and isinstance(effect, Backoff):
            faults.before = lambda effect: None
            other_zk.delete(passing[0])

    faults.before = before
    grant = lock.try_acquire()
    assert passing
    assert grant is not None
    grant.release()


# --- several permits in one thread ---


def test_thread_holding_all_permits_raises_would_deadlock(semaphore: Make, in_background: RunInBackground) -> None:
    lock = semaphore(2)
    first = lock.acquire(timeout=60)
    second = semaphore(2).acquire(timeout=60)
    assert first.slot != second.slot
    with pytest.raises(WouldDeadlock, match=r"all permits \(2\).* release one first$"):
        lock.acquire(timeout=60)
    assert lock.try_acquire() is None
    waiting = in_background(lambda: lock.acquire(timeout=60))
    first.release()
    waiting.result().release()
    lock.acquire(timeout=60).release()
    second.release()


def test_thread_holding_some_permits_can_wait_for_more(
    semaphore: Make, queue: LockQueue, in_background: RunInBackground
) -> None:
    lock = semaphore(2)
    theirs = queue.enqueue(semaphore(2, 1))
    mine = lock.acquire(timeout=60)
    with pytest.raises(LockTimeout):
        lock.acquire(timeout=0.2)
    theirs.release()
    lock.acquire(timeout=60).release()
    mine.release()


# --- request counts ---


def test_occupied_slots_are_skipped(semaphore: Make, queue: LockQueue, faults: Faults) -> None:
    lock = semaphore(4)
    for acquirer in [queue.enqueue(lock) for _ in range(4)]:
        acquirer.release()
    taken = [queue.enqueue(semaphore(4, 1)) for _ in range(3)]
    for _ in range(6):
        lock._last_slot = None
        effects = len(faults.effects)
        lock.acquire(timeout=60).release()
        assert sum(isinstance(effect, Batch) for effect in faults.effects[effects:]) <= 4
    for acquirer in taken:
        acquirer.release()


# --- epoch rollover ---


def test_permits_and_slots_survive_rollovers(
    connect: Connect, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch, semaphore_nodes: SemaphoreNodes
) -> None:
    monkeypatch.setattr(LockBase, "_ceiling", 5)
    holders = Holders()
    failures: list[BaseException] = []

    def work(lock: FencedSemaphore) -> None:
        try:
            for _ in range(6):
                with lock.acquire(timeout=60) as grant:
                    assert grant.slot in range(2)
                    holders.work(grant)
        except BaseException as error:
            failures.append(error)

    clients = [connect() for _ in range(2)]
    shared = [FencedSemaphore(client, "s", permits=2, namespace=zkfence_namespace) for client in clients]
    threads = [threading.Thread(target=work, args=(shared[number % 2],)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures
    holders.check()
    assert len(holders.tokens) == 36
    assert len(semaphore_nodes.nodes.epochs("s")) > 6
    assert semaphore_nodes.all() == []


def test_holders_in_older_epochs_count_toward_permits(
    semaphore: Make, queue: LockQueue, semaphore_nodes: SemaphoreNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LockBase, "_ceiling", 1)
    older = queue.enqueue(semaphore(2))
    newer = queue.enqueue(semaphore(2))
    third = queue.enqueue(semaphore(2, 1))
    assert len(semaphore_nodes.nodes.epochs("s")) == 3, "each contender is in a separate epoch"
    assert newer.granted
    assert not third.granted
    newer.release()
    third.grant.check()
    older.release()
    third.release()


def test_deleted_semaphore_is_recreated_with_higher_token(
    semaphore: Make, zk: KazooClient, zkfence_namespace: str
) -> None:
    lock = semaphore(1)
    with lock.acquire(timeout=60) as before:
        pass
    for name in ("s", "s%230"):
        zk.delete(f"{zkfence_namespace}/locks/{name}", recursive=True)
        with pytest.raises(NoNodeError):
            zk.get_children(f"{zkfence_namespace}/locks/{name}")
    with lock.acquire(timeout=60) as after:
        assert after.token > before.token
