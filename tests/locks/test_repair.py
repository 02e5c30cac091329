"""Tests for `repair`, which raises tokens after ZooKeeper data loss, even with active workers or interruptions."""

import threading
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import READ_ACL_UNSAFE, make_digest_acl

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, NamespaceDamaged, RepairRefused, Token  # fmt: skip
from zkfence._admin import _repair  # fmt: skip
from zkfence._admin._repair import Remaining, Repair, plan, repair
from zkfence._core._operations import Effect, Replies
from zkfence._session._driver import Driver

from .conftest import Background, Nodes

RunInBackground = Callable[[Callable[[], Any]], Background]
HIGH = Token.of(7, 41)


def next_token(lock: FencedLock | FencedReadLock) -> zkfence.Token:
    with lock.acquire(timeout=60) as grant:
        return grant.token


def id_of(lock: FencedLock) -> str:
    with lock.acquire(timeout=60) as grant:
        return grant.stamp("r").lock.partition("/")[0]


def snapshot(zk: KazooClient, path: str) -> dict[str, tuple[bytes, int]]:
    data, stat = zk.get(path)
    found = {path: (data, stat.mzxid)}
    for name in zk.get_children(path):
        found |= snapshot(zk, f"{path}/{name}")
    return found


def names(report: Repair) -> list[str]:
    return [each.lock_name for each in report.remaining]


# --- raising the epoch ---


def test_repair_raises_tokens_of_all_locks(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    others = [FencedLock(zk, name, namespace=zkfence_namespace) for name in ("b/c", "é", "new")]
    for each in (lock, other, *others[:2]):
        next_token(each)
    done = repair(zk, HIGH, namespace=zkfence_namespace)
    assert (done.locks, done.retired, done.remaining) == (3, 3, ())
    assert (done.former_epoch, done.epoch) == (3, 7)
    for each in (lock, other, *others):
        assert next_token(each) > HIGH
        assert next_token(each).epoch > 7


def test_repair_is_idempotent(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    next_token(lock)
    repair(zk, HIGH, namespace=zkfence_namespace)
    token = next_token(lock)
    for lower in (HIGH, Token.of(7, 0), Token.of(1, 0)):
        done = repair(zk, lower, namespace=zkfence_namespace)
        assert (done.former_epoch, done.epoch, done.retired) == (8, 8, 0)
    assert next_token(lock) == token + 1


def test_repair_also_raises_locks_above_given_token(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    """A restore rolls back the whole ensemble, so every lock may have regressed, not only the reported one."""
    FencedLock(zk, "b", namespace=zkfence_namespace)
    tokens = [next_token(FencedLock(zk, name, namespace=zkfence_namespace)) for name in "bcd"]
    done = repair(zk, tokens[0], namespace=zkfence_namespace)
    assert (done.epoch, done.retired) == (3, 3)
    assert all(next_token(FencedLock(zk, name, namespace=zkfence_namespace)).epoch > 3 for name in "bcd")


def test_plan_reports_changes_without_applying_them(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    next_token(FencedLock(zk, "b", namespace=zkfence_namespace))
    with lock as grant:
        before = snapshot(zk, zkfence_namespace)
        planned = plan(zk, HIGH, namespace=zkfence_namespace)
        assert snapshot(zk, zkfence_namespace) == before
        assert (planned.former_epoch, planned.epoch, planned.locks, planned.retired) == (2, 7, 2, 1)
        (held,) = planned.remaining
        assert (held.lock_name, held.path) == ("a", grant.path)
        assert "pid" in held.why


def test_repair_skips_held_lock_and_completes_on_rerun(
    lock: FencedLock, other: FencedLock, zk: KazooClient, nodes: Nodes, zkfence_namespace: str
) -> None:
    with lock as grant:
        done = repair(zk, HIGH, namespace=zkfence_namespace, wait=0.3)
        assert names(done) == ["a"]
        grant.check()
        assert nodes.contenders("a") == [grant.path], "the repair has left the queue"
        assert other.try_acquire() is None
    assert next_token(other).epoch == grant.token.epoch, "the lock is not repaired yet"
    assert repair(zk, HIGH, namespace=zkfence_namespace).retired == 1
    assert next_token(other) > HIGH
    assert next_token(lock) > HIGH


def test_repair_queues_for_held_lock_and_later_waiters_requeue(
    lock: FencedLock, other: FencedLock, connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    admin = connect()
    before = FencedLock(connect(), "a", namespace=zkfence_namespace)
    next_token(other)
    with lock as grant:
        ahead = in_background(lambda: next_token(before))
        eventually(lambda: len(nodes.contenders("a")) == 2, "a waiter is queued")
        repairing = in_background(lambda: repair(admin, HIGH, namespace=zkfence_namespace))
        eventually(lambda: len(nodes.contenders("a")) == 3, "the repair is queued")
        behind = [in_background(lambda: next_token(other)) for _ in range(3)]
        eventually(lambda: len(nodes.contenders("a")) == 6, "later waiters are queued")
        grant.check()
    assert ahead.result().epoch == grant.token.epoch, "earlier waiters are served first"
    assert (repairing.result().retired, repairing.result().remaining) == (1, ())
    assert all(each.result() > HIGH for each in behind)
    assert nodes.contenders("a") == []


@pytest.mark.slow
def test_repair_does_not_disturb_concurrent_workers(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes
) -> None:
    """Holders never overlap, tokens keep increasing, and clients stop using the cached old counter path."""
    holders = Holders()
    tokens = holders.tokens
    stop = threading.Event()

    def contend(client: zkfence.Client) -> None:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        while not stop.is_set():
            with lock.acquire(timeout=60) as grant:
                holders.work(grant)

    clients = [connect(), connect()]
    threads = [threading.Thread(target=contend, args=(client,)) for client in clients for _ in range(4)]
    for thread in threads:
        thread.start()
    try:
        admin = connect()
        eventually(lambda: len(tokens) > 20, "the workers are running")
        for epoch in (10, 20, 30):
            assert repair(admin, Token.of(epoch, 5), namespace=zkfence_namespace).remaining == ()
            seen = len(tokens)
            eventually(lambda: len(tokens) > seen + 20, "the workers resume")  # noqa: B023
            assert tokens[-1].epoch > epoch
    finally:
        stop.set()
        for thread in threads:
            thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    holders.check()
    assert {token.epoch for token in tokens} == {1, 11, 21, 31}
    assert nodes.contenders("a") == []


@pytest.mark.parametrize("after_sending", [False, True])
def test_repair_can_be_rerun_after_interrupt_at_any_step(
    lock: FencedLock, zk: KazooClient, other_zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch, after_sending: bool,
) -> None:  # fmt: skip
    """The namespace has one idle lock, and one held lock that the repair must wait for."""
    idle = FencedLock(zk, "b", namespace=zkfence_namespace)
    effects = 0
    interrupt_at = 0

    class InterruptedDriver(Driver):
        def _do(self, effect: Effect) -> Replies | set[str] | None:
            nonlocal effects
            effects += 1
            if effects == interrupt_at and not after_sending:
                raise KeyboardInterrupt
            response = super()._do(effect)
            if effects == interrupt_at:
                raise KeyboardInterrupt
            return response

    token = Token.of(1, 0)
    completed = False
    while not completed:
        effects, interrupt_at = 0, interrupt_at + 1
        assert interrupt_at < 100
        next_token(idle)
        with lock.acquire(timeout=60) as grant:
            token = Token.of(grant.token.epoch + 3, 0)
            with monkeypatch.context() as patch:
                patch.setattr(_repair, "Driver", InterruptedDriver)
                holding = Background(lambda: repair(other_zk, token, namespace=zkfence_namespace))  # noqa: B023
                eventually(lambda: len(nodes.contenders("a")) == 2 or holding.done, "queued or interrupted")  # noqa: B023
                grant.check()
        try:
            holding.result()
            completed = True
        except KeyboardInterrupt:
            pass
        eventually(lambda: nodes.contenders("a") == [], "the repair leaves no node")
        assert next_token(lock) > grant.token
        assert repair(zk, token, namespace=zkfence_namespace).remaining == ()
        assert next_token(lock) > token
        assert next_token(idle) > token
    assert interrupt_at > 8, "every step was interrupted"


def test_repair_handles_sequence_rollover(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FencedLock, "_ceiling", 2)
    for _ in range(3):
        next_token(lock)
    assert repair(zk, HIGH, namespace=zkfence_namespace).retired == 1
    assert next_token(lock) > HIGH
    assert next_token(other) > HIGH


def test_damaged_locks_are_reported_and_others_repaired(
    lock: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    for name in "abc":
        next_token(FencedLock(zk, name, namespace=zkfence_namespace))
    zk.create(f"{zkfence_namespace}/locks/a/1/note")
    zk.set(f"{zkfence_namespace}/locks/b", b"junk")
    zk.create(f"{zkfence_namespace}/locks/c/readme")
    next_token(FencedLock(zk, "d", namespace=zkfence_namespace))
    done = repair(zk, HIGH, namespace=zkfence_namespace, wait=1.0)
    assert (done.retired, names(done)) == (1, ["a", "b", "c"])
    a, b, c = done.remaining
    assert a.path.endswith("/a/1/note")
    assert "delete it" in a.why
    assert "cannot be read" in b.why
    assert c.path.endswith("/c/readme")


def test_foreign_node_among_locks_is_reported_and_left_unchanged(
    lock: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    next_token(lock)
    foreign = f"{zkfence_namespace}/locks/a%zz"  # not a valid encoding of a lock name
    zk.create(foreign)
    done = repair(zk, HIGH, namespace=zkfence_namespace, wait=1.0)
    assert [each.path for each in done.remaining] == [foreign]
    assert zk.get_children(f"{zkfence_namespace}/locks") == ["a%zz"]


def test_repair_keeps_held_permits_and_raises_free_slots(
    zk: KazooClient, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    """A semaphore's queue needs no repair, because its grants carry the tokens of its slot locks."""
    semaphore = FencedSemaphore(zk, "s", permits=2, namespace=zkfence_namespace)
    for _ in range(2):
        with semaphore.acquire(timeout=60), semaphore.acquire(timeout=60):
            pass  # create both slots
    with semaphore.acquire(timeout=60) as permit:
        done = repair(other_zk, HIGH, namespace=zkfence_namespace, wait=0.3)
        assert (names(done), done.retired) == ([permit.lock_name], 1)
        permit.check()
        with semaphore.acquire(timeout=60) as second:
            assert second.token > HIGH
    assert repair(other_zk, HIGH, namespace=zkfence_namespace).remaining == ()
    with semaphore.acquire(timeout=60) as first, semaphore.acquire(timeout=60) as second:
        assert min(first.token, second.token) > HIGH


def test_repair_waits_for_readers_and_later_readers_requeue(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes, in_background: RunInBackground,
) -> None:  # fmt: skip
    admin = connect()
    first, second, late = (FencedReadLock(connect(), "a", namespace=zkfence_namespace) for _ in range(3))
    with first, second.acquire(timeout=60) as reader:
        repairing = in_background(lambda: repair(admin, HIGH, namespace=zkfence_namespace))
        eventually(lambda: len(nodes.contenders("a")) == 3, "the repair is queued")
        behind = in_background(lambda: next_token(late))
        eventually(lambda: len(nodes.contenders("a")) == 4, "a later reader is queued")
        reader.check()
    assert repairing.result().remaining == ()
    assert behind.result() > HIGH


def test_repair_needs_no_admin_permission_and_hides_host_and_pid(
    connect: Callable[..., zkfence.Client], zk: KazooClient, zkfence_namespace: str, in_background: RunInBackground
) -> None:
    """Two teams share the lock, and neither can copy its ACL because ZooKeeper shows digests only to admins."""
    acl = [make_digest_acl(team, "pw", read=True, write=True, create=True, delete=True) for team in ("red", "blue")]
    red, blue = (connect(auth=[("digest", f"{team}:pw")]) for team in ("red", "blue"))
    lock = FencedLock(blue, "a", namespace=zkfence_namespace, acl=acl)
    with lock:
        [refused] = repair(red, HIGH, namespace=zkfence_namespace).remaining
        assert "ZKFENCE_ACL" in repr(refused)
        red.default_acl = acl
        repairing = in_background(lambda: repair(red, HIGH, namespace=zkfence_namespace))
        eventually(lambda: len(lock.contenders()) == 2, "the repair is queued")
        behind = in_background(lambda: next_token(lock))
        eventually(lambda: len(lock.contenders()) == 3, "a later waiter is queued")
        _, waiting, _ = lock.contenders()
        assert (waiting.info, waiting.host, waiting.pid) == ("zkfence repair", "", 0)
        assert waiting.described.startswith("zkfence repair, token ")
        assert zk.get(waiting.path), "the next waiter must be able to read it"
        assert zk.get_acls(waiting.path)[0] == READ_ACL_UNSAFE
    assert (repairing.result().retired, repairing.result().remaining) == (1, ())
    assert behind.result() > HIGH


def test_repair_does_not_recreate_lock_deleted_before_wait(
    lock: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    """The repair could not restore the deleted lock's original ACL."""
    with lock:
        path = f"{zkfence_namespace}/locks/a"
        done = repair(zk, HIGH, namespace=zkfence_namespace, on_waiting=lambda _: zk.delete(path, recursive=True))
        assert done.remaining == ()
        assert not zk.exists(path)
    assert next_token(lock) > HIGH


def test_repair_waits_for_later_lock_even_if_first_stays_held(
    zk: KazooClient, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    held_lock, released_lock = (FencedLock(zk, name, namespace=zkfence_namespace) for name in "ab")
    waited_for: list[str] = []
    with held_lock, released_lock.acquire() as grant:

        def on_waiting(busy: Remaining) -> None:
            waited_for.append(busy.lock_name)
            if busy.lock_name == "b":
                grant.release()

        done = repair(other_zk, HIGH, namespace=zkfence_namespace, wait=1.0, on_waiting=on_waiting)
    assert waited_for == ["a", "b"]
    assert names(done) == ["a"]
    assert next_token(released_lock) > HIGH


def test_repair_requires_existing_namespace(zk: KazooClient, zkfence_namespace: str) -> None:
    for what in (plan, repair):
        with pytest.raises(RepairRefused, match="there is no namespace"):
            what(zk, HIGH, namespace=zkfence_namespace)
    assert not zk.exists(zkfence_namespace)


@pytest.mark.parametrize("missing", ["epoch", "locks"])
def test_damaged_namespace_is_left_unchanged(
    lock: FencedLock, zk: KazooClient, zkfence_namespace: str, missing: str
) -> None:
    next_token(lock)
    zk.delete(f"{zkfence_namespace}/{missing}", recursive=True)
    before = snapshot(zk, zkfence_namespace)
    for namespace_id in (None, "cafe"):
        with pytest.raises(NamespaceDamaged):
            repair(zk, HIGH, namespace=zkfence_namespace, namespace_id=namespace_id)
    assert snapshot(zk, zkfence_namespace) == before


def test_token_in_last_epoch_is_rejected(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    next_token(lock)
    before = snapshot(zk, zkfence_namespace)
    for what in (plan, repair):
        with pytest.raises(RepairRefused, match="forged"):
            what(zk, Token.of(2**32 - 1, 0), namespace=zkfence_namespace)
    assert snapshot(zk, zkfence_namespace) == before


def test_skipping_half_of_all_epochs_requires_force(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    next_token(lock)
    before = snapshot(zk, zkfence_namespace)
    huge = Token.of(2**32 - 2, 9)
    assert "irreversibly" in plan(zk, huge, namespace=zkfence_namespace).objections[0]
    with pytest.raises(RepairRefused, match="irreversibly"):
        repair(zk, huge, namespace=zkfence_namespace)
    assert snapshot(zk, zkfence_namespace) == before
    repair(zk, huge, namespace=zkfence_namespace, force=True)
    assert next_token(lock).dotted == f"{2**32 - 1}.0"


# --- adopting a namespace id ---


def test_missing_namespace_is_created_with_given_id(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    planned = plan(zk, HIGH, namespace=zkfence_namespace, namespace_id="cafe")
    assert (planned.former_id, planned.former_epoch) == (None, None)
    assert not zk.exists(zkfence_namespace)
    done = repair(zk, HIGH, namespace=zkfence_namespace, namespace_id="cafe")
    assert (done.former_id, done.namespace_id, done.epoch) == (None, "cafe", 7)
    assert id_of(lock) == "cafe"
    assert next_token(lock) > HIGH


def test_clients_with_cached_id_switch_to_adopted_id(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    """Every lock created under the former id gets a new epoch, even if the given token does not require one."""
    for _ in range(2):
        former = id_of(lock)
        assert id_of(other) == former
    done = repair(zk, Token.of(1, 0), namespace=zkfence_namespace, namespace_id="cafe")
    assert (done.former_id, done.namespace_id, done.retired) == (former, "cafe", 1)
    assert id_of(lock) == "cafe"
    assert id_of(other) == "cafe"
    assert id_of(lock) == "cafe"


def test_namespace_id_can_be_adopted_after_earlier_repair(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    next_token(lock)
    repair(zk, HIGH, namespace=zkfence_namespace)
    assert id_of(lock) == id_of(other)
    done = repair(zk, HIGH, namespace=zkfence_namespace, namespace_id="cafe")
    assert done.retired == 1
    assert id_of(lock) == id_of(other) == "cafe"


def test_id_adoption_skips_held_lock_until_rerun(
    lock: FencedLock, other: FencedLock, zk: KazooClient, zkfence_namespace: str
) -> None:
    next_token(other)
    with lock as grant:
        former = grant.stamp("r").lock
        done = repair(zk, Token.of(1, 0), namespace=zkfence_namespace, namespace_id="cafe", wait=0.2)
        assert names(done) == ["a"]
        assert grant.stamp("r").lock == former
    fresh = FencedLock(zk, "b", namespace=zkfence_namespace)
    token = next_token(fresh)
    done = repair(zk, Token.of(1, 0), namespace=zkfence_namespace, namespace_id="cafe", wait=0.2)
    assert (done.former_id, done.retired, done.remaining) == ("cafe", 1, ())
    assert id_of(other) == id_of(lock) == "cafe"
    assert next_token(fresh) == token + 1, "a newer lock needs no repair"


def test_adopting_current_id_only_raises_epoch(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    present = id_of(lock)
    done = repair(zk, HIGH, namespace=zkfence_namespace, namespace_id=present)
    assert (done.former_id, done.namespace_id, done.epoch, done.objections) == (present, present, 7, ())
    assert id_of(lock) == present
    assert next_token(lock) > HIGH


def test_readopting_former_id_requires_force(lock: FencedLock, zk: KazooClient, zkfence_namespace: str) -> None:
    """Errors for resources written before an adoption show the former id, so an operator might adopt it by mistake."""
    between = id_of(lock)
    repair(zk, HIGH, namespace=zkfence_namespace, namespace_id="cafe")
    before = snapshot(zk, zkfence_namespace)
    with pytest.raises(RepairRefused, match="former id"):
        repair(zk, HIGH, namespace=zkfence_namespace, namespace_id=between)
    assert snapshot(zk, zkfence_namespace) == before
    repair(zk, HIGH, namespace=zkfence_namespace, namespace_id=between, force=True)
    assert id_of(lock) == between


@pytest.mark.parametrize("wrong", ["", "cafe/reports", "ca fe", "cafe\n"])
def test_invalid_namespace_id_is_rejected(zk: KazooClient, zkfence_namespace: str, wrong: str) -> None:
    with pytest.raises(RepairRefused, match="namespace id"):
        repair(zk, HIGH, namespace=zkfence_namespace, namespace_id=wrong)
    assert not zk.exists(zkfence_namespace)


def test_repair_writes_audit_log_record(
    lock: FencedLock, zk: KazooClient, zkfence_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    next_token(lock)
    repair(zk, HIGH, namespace=zkfence_namespace, namespace_id="cafe")
    (line,) = [record.getMessage() for record in caplog.records if record.getMessage().startswith("audit:")]
    for part in (zkfence_namespace, "cafe", HIGH.dotted, "last epoch 7 (was 1)", "1 locks retired, 0 remaining"):
        assert part in line
