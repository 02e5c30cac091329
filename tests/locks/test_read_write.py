"""Tests for read and write locks: sharing, ordering, downgrades and fencing at a receiver."""

import random
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, FencedWriteLock, GrantReleased, LockLost, LockTimeout
from zkfence._locks import _grant
from zkfence._locks._lock import _Lock
from zkfence._locks._lock_base import LockBase
from zkfence._session import _held_locks
from zkfence._session._driver import Driver
from zkfence_receivers import FileReceiver, MemoryReceiver, ReadOnlyStamp, StaleToken
from zkfence_receivers.words import Mode

from .conftest import Acquirer, Background, Faults, LockQueue, Nodes, watched_by

Connect = Callable[..., zkfence.Client]


class Locks:
    """Factory for read and write locks with the same name, in either of two sessions."""

    def __init__(self, clients: tuple[zkfence.Client, ...], namespace: str) -> None:
        self.clients = clients
        self._namespace = namespace

    def reader(self, session: int = 0) -> FencedReadLock:
        return FencedReadLock(self.clients[session], "a", namespace=self._namespace)

    def writer(self, session: int = 0) -> FencedWriteLock:
        return FencedWriteLock(self.clients[session], "a", namespace=self._namespace)

    def any(self, rng: random.Random) -> _Lock:
        kind = rng.choice((FencedReadLock, FencedReadLock, FencedWriteLock, FencedLock))
        return kind(rng.choice(self.clients), "a", namespace=self._namespace)


@pytest.fixture
def locks(zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str) -> Locks:
    return Locks((zk, other_zk), zkfence_namespace)


def test_readers_share_lock_and_block_writer(locks: Locks, queue: LockQueue) -> None:
    readers = [queue.enqueue(locks.reader(number % 2)) for number in range(3)]
    assert [acquirer.grant.token.sequence for acquirer in readers] == [0, 1, 2]
    assert all(acquirer.grant.mode is Mode.READ for acquirer in readers)
    writer = queue.enqueue(locks.writer())
    for acquirer in (readers[1], readers[2], readers[0]):
        assert not writer.granted
        acquirer.release()
        queue.settle()
    assert writer.grant.token > readers[2].grant.token
    writer.release()


def test_readers_queue_behind_waiting_writer(locks: Locks, queue: LockQueue) -> None:
    """New readers must not overtake a waiting writer, or they could starve it."""
    first = queue.enqueue(locks.reader())
    writer = queue.enqueue(locks.writer(1))
    behind = [queue.enqueue(locks.reader(number % 2)) for number in range(3)]
    assert locks.reader().try_acquire() is None
    assert not any(acquirer.granted for acquirer in behind)
    first.release()
    writer.grant.check()
    queue.settle()
    assert not any(acquirer.granted for acquirer in behind)
    writer.release()
    tokens = [acquirer.grant.token for acquirer in behind]
    assert tokens == sorted(tokens)
    for acquirer in behind:
        acquirer.release()


@pytest.mark.parametrize("seed", range(3))
def test_random_arrivals_match_reference_model(locks: Locks, queue: LockQueue, nodes: Nodes, seed: int) -> None:
    """The model treats `FencedLock` and `FencedWriteLock` as the same exclusive kind."""
    rng = random.Random(seed)
    present: list[Acquirer] = []

    def should_hold(position: int) -> bool:
        before = present[:position]
        return not (
            before if not reads(present[position]) else [acquirer for acquirer in before if not reads(acquirer)]
        )

    def reads(acquirer: Acquirer) -> bool:
        return isinstance(acquirer.lock, FencedReadLock)

    coming = 14
    while coming or present:
        if coming and (len(present) < 2 or rng.random() < 0.6):
            coming -= 1
            present.append(queue.enqueue(locks.any(rng)))
        else:
            leaving = rng.choice([acquirer for acquirer in present if acquirer.granted])
            leaving.release()
            present.remove(leaving)
        expected = [should_hold(position) for position in range(len(present))]
        eventually(lambda expected=expected: [acquirer.granted for acquirer in present] == expected, f"{expected} hold")
        queue.settle()
        assert [acquirer.granted for acquirer in present] == expected
    tokens = [acquirer.grant.token for acquirer in queue.acquirers]
    assert tokens == sorted(set(tokens)), "tokens rise in the order of arrival"
    assert nodes.contenders("a") == []


@pytest.mark.parametrize("streaming", ["readers", "writers"])
def test_readers_and_writers_do_not_starve_each_other(
    locks: Locks, streaming: str, in_background: Callable[..., object], nodes: Nodes
) -> None:
    holders = Holders()
    stop: list[bool] = []

    def hold(lock: _Lock) -> None:
        with lock.acquire(timeout=60) as grant:
            holders.work(grant, shared=isinstance(lock, FencedReadLock))

    def stream(session: int) -> int:
        rounds = 0
        while not stop and rounds < 3000:
            hold(locks.reader(session) if streaming == "readers" else locks.writer(session))
            rounds += 1
        return rounds

    streams = [in_background(lambda session=session: stream(session % 2)) for session in range(4)]
    eventually(lambda: len(holders.tokens) > 4, "the stream has started")
    for _ in range(5):
        hold(locks.writer() if streaming == "readers" else locks.reader())
    stop.append(True)
    rounds = sum(each.result() for each in streams)  # type: ignore[attr-defined]
    assert rounds < 4 * 3000, "the stream ended first"
    holders.check()
    assert len(set(holders.tokens)) == len(holders.tokens) == rounds + 5
    assert nodes.contenders("a") == []


# --- watches ---


def test_waiting_reader_watches_only_nearest_writer(locks: Locks, queue: LockQueue, nodes: Nodes) -> None:
    acquirers = [queue.enqueue(locks.reader()), queue.enqueue(locks.writer()), queue.enqueue(locks.writer())]
    acquirers += [queue.enqueue(locks.reader()), queue.enqueue(locks.reader(1))]
    *_, last_writer, _, own = nodes.contenders("a")
    assert watched_by(locks.clients[1]) == {own, last_writer}
    for acquirer in acquirers:
        acquirer.release()


# --- fencing at a receiver ---


@pytest.fixture(params=["memory", "file"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MemoryReceiver | FileReceiver]:
    if request.param == "memory":
        yield MemoryReceiver()
    else:
        with FileReceiver(tmp_path) as store:
            yield store


def test_reader_can_read_but_not_write(locks: Locks, store: MemoryReceiver) -> None:
    with locks.writer() as grant:
        store.claim("report", grant).write(b"1")
    with locks.reader() as grant:
        report = store.claim("report", grant)
        assert report.read() == b"1"
        for request in (lambda: report.write(b"2"), report.delete):
            with pytest.raises(ReadOnlyStamp):
                request()
        with pytest.raises(ReadOnlyStamp):
            store.apply_stamped("report", b"2", grant.stamp("report"))
        assert report.read() == b"1"


def test_reader_claim_fences_older_writer(locks: Locks, store: MemoryReceiver, other_zk: KazooClient) -> None:
    with locks.writer() as old:
        store.claim("report", old).write(b"old")
        late = old.stamp("report")
        other_zk.delete(old.path)
        with locks.reader(1).acquire(timeout=60) as reader:
            report = store.claim("report", reader)
            with pytest.raises(StaleToken):
                store.apply_stamped("report", b"late", late)
            assert report.read() == b"old"


def test_concurrent_readers_do_not_fence_each_other(locks: Locks, store: MemoryReceiver) -> None:
    with locks.writer() as grant:
        store.claim("report", grant).write(b"1")
    with locks.reader() as older, locks.reader(1) as newer:
        before = store.claim("report", older)
        concurrent = store.claim("report", newer)
        assert before.read() == concurrent.read() == b"1"
        assert store.claim("report", older).read() == b"1", "an older reader may claim, too"
        assert before.read() == concurrent.read() == b"1"


def test_stale_reader_cannot_read_newer_write(locks: Locks, store: MemoryReceiver, other_zk: KazooClient) -> None:
    with locks.reader() as old:
        store.claim("report", old)
        late = old.stamp("report")
        assert late.mode is Mode.READ
        other_zk.delete(old.path)
        with locks.writer(1).acquire(timeout=60) as writer:
            report = store.claim("report", writer)
            report.write(b"new")
            assert old.lost.wait(60)
            with pytest.raises(LockLost):
                old.stamp("report")
            with pytest.raises(StaleToken):
                store.claim("report", late)


# --- downgrades ---


def test_downgrade_admits_readers_but_not_writers(locks: Locks, queue: LockQueue, nodes: Nodes) -> None:
    writer = queue.enqueue(locks.writer())
    readers = [queue.enqueue(locks.reader(number)) for number in range(2)]
    next_writer, last_reader = queue.enqueue(locks.writer(1)), queue.enqueue(locks.reader())
    first = writer.grant.downgrade()
    assert (first.mode, first.token) == (Mode.READ, writer.grant.token)
    assert nodes.contenders("a")[0] == first.path
    for acquirer in readers:
        acquirer.grant.check()
    writer.release()  # no-op, as at the end of its `with` block
    for grant in (*(acquirer.grant for acquirer in readers), first):
        queue.settle()
        assert not next_writer.granted
        grant.release()
    next_writer.grant.check()
    assert not last_reader.granted
    next_writer.release()
    last_reader.release()


def test_downgraded_grant_can_read_but_not_write(locks: Locks, store: MemoryReceiver) -> None:
    with locks.writer() as writer:
        written = store.claim("report", writer)
        written.write(b"1")
        with writer.downgrade() as reader, locks.reader(1) as concurrent:
            for request in (written.read, lambda: written.write(b"2"), writer.check):
                with pytest.raises(GrantReleased):
                    request()
            assert store.claim("report", concurrent).read() == b"1"
            report = store.claim("report", reader)
            assert report.read() == b"1"
            with pytest.raises(ReadOnlyStamp):
                report.write(b"2")


def test_downgrade_requires_single_write_grant(
    locks: Locks, zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    with locks.reader() as reader, pytest.raises(RuntimeError, match="a reader's"):
        reader.downgrade()
    semaphore = FencedSemaphore(zk, "s", permits=1, namespace=zkfence_namespace)
    with semaphore as permit, pytest.raises(RuntimeError, match="a semaphore's"):
        permit.downgrade()
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=True)
    with lock as outer:
        with lock, pytest.raises(RuntimeError, match="release the other grants"):
            outer.downgrade()
        outer.check()
        outer.downgrade().release()
        with pytest.raises(GrantReleased):
            outer.downgrade()
    assert nodes.contenders("a") == []


def test_loss_is_detected_before_and_after_downgrade(locks: Locks, other_zk: KazooClient) -> None:
    with locks.writer() as writer, writer.downgrade() as reader:
        other_zk.delete(reader.path)
        assert reader.lost.wait(60)
    with locks.writer() as writer:
        writer._holding._held.stop_watching(writer._holding)  # disable the watch, so downgrade() detects the loss
        other_zk.delete(writer.path)
        with pytest.raises(LockLost):
            writer.downgrade()


def test_loss_after_downgrade_calls_only_the_readers_callbacks(
    locks: Locks, other_zk: KazooClient, monkeypatch
) -> None:
    called = []
    # Run the callbacks in the thread that reports the loss, so that they run in the order of their registration.
    monkeypatch.setattr(_grant.Grant, "_start", lambda grant, callback: callback(grant))
    with locks.writer() as writer:
        writer.on_lost(called.append)
        with writer.downgrade() as reader:
            reader.on_lost(called.append)
            other_zk.delete(reader.path)
            eventually(lambda: reader in called, "the reader's callback has run")
    assert called == [reader]


def test_downgrade_during_node_check_keeps_grant(
    locks: Locks, monkeypatch: pytest.MonkeyPatch, in_background: Callable[[Callable[[], object]], Background]
) -> None:
    has_begun, may_verify = threading.Event(), threading.Event()

    class LateDriver(Driver):
        def run(self, *steps: Any, **options: Any) -> Any:
            has_begun.set()
            assert may_verify.wait(60)
            return super().run(*steps, **options)

    monkeypatch.setattr(_held_locks, "Driver", LateDriver)
    with locks.writer() as writer:
        holding = writer._holding
        verifying = in_background(lambda: holding._held._verify([holding]))  # type: ignore[attr-defined]
        assert has_begun.wait(60)
        with writer.downgrade() as reader:
            may_verify.set()
            verifying.result()
            reader.check()


@pytest.mark.parametrize("after_sending", [False, True])
def test_interrupted_downgrade_releases_lock(
    locks: Locks, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, after_sending: bool
) -> None:
    lock = locks.writer()
    for step in range(3):
        faults = Faults()
        faults.raise_at, faults.after_sending = step, after_sending
        monkeypatch.setattr(_grant, "Driver", faults.driver(Driver))
        with lock as grant, pytest.raises(KeyboardInterrupt):
            grant.downgrade()
        eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


# --- epoch rollover ---


def test_readers_share_lock_across_epochs(
    locks: Locks, queue: LockQueue, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LockBase, "_ceiling", 2)
    older = [queue.enqueue(locks.reader()), queue.enqueue(locks.reader(1))]
    newer = queue.enqueue(locks.reader())
    assert [acquirer.grant.token.dotted for acquirer in (*older, newer)] == ["1.0", "1.1", "2.0"]
    writer = queue.enqueue(locks.writer(1))
    behind = queue.enqueue(locks.reader(1))
    assert nodes.epochs("a") == [1, 2, 3]
    for acquirer in (older[0], newer, older[1]):
        assert not writer.granted
        assert not behind.granted
        acquirer.release()
        queue.settle()
    assert writer.grant.token.dotted == "2.1"
    assert not behind.granted
    writer.release()
    assert behind.grant.token.dotted == "3.0"
    behind.release()


def test_threads_sharing_lock_object_survive_rollover(
    locks: Locks, queue: LockQueue, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The threads share cached state about older epochs, so none waits for a contender that has already left."""
    monkeypatch.setattr(LockBase, "_ceiling", 1)
    holder = queue.enqueue(locks.reader(1))
    lock = locks.writer()
    assert lock.try_acquire() is None  # caches the new epoch, and that the old one is not empty
    monkeypatch.setattr(LockBase, "_ceiling", 100)
    sharing = [queue.enqueue(lock) for _ in range(3)]
    assert not sharing[0].granted
    effects = len(faults.effects)
    for acquirer in (holder, *sharing):
        assert acquirer.grant.token.epoch == (1 if acquirer is holder else 2)
        acquirer.release()
    assert len(faults.effects) - effects < 40, "the waiters must not poll"


# --- timeouts and lock loss ---


def test_writer_timeout_unblocks_later_readers(locks: Locks, queue: LockQueue, nodes: Nodes) -> None:
    holder = queue.enqueue(locks.reader())
    writer = queue.enqueue(locks.writer(1), timeout=4.0)
    behind = queue.enqueue(locks.reader(1))
    assert not behind.granted
    with pytest.raises(LockTimeout):
        writer.acquiring.result()
    behind.grant.check()
    eventually(lambda: nodes.contenders("a") == [holder.grant.path, behind.grant.path], "the writer's node is gone")
    with pytest.raises(LockTimeout):
        locks.writer(1).acquire(timeout=0.1)
    assert locks.writer(1).try_acquire() is None
    eventually(lambda: len(nodes.contenders("a")) == 2, "no node is left")
    holder.release()
    behind.release()


def test_node_deletion_affects_only_that_reader(locks: Locks, queue: LockQueue, other_zk: KazooClient) -> None:
    one, two = queue.enqueue(locks.reader()), queue.enqueue(locks.reader(1))
    writer = queue.enqueue(locks.writer(1))
    other_zk.delete(one.grant.path)
    assert one.grant.lost.wait(60)
    queue.settle()
    assert not writer.granted
    two.grant.check()
    two.release()
    writer.release()


def test_session_expiry_removes_only_its_readers(
    connect: Connect, locks: Locks, queue: LockQueue, zkfence_namespace: str, end_session: Callable[[KazooClient], None]
) -> None:
    third = connect()
    expiring = [queue.enqueue(FencedReadLock(third, "a", namespace=zkfence_namespace)) for _ in range(2)]
    reader = queue.enqueue(locks.reader())
    writer = queue.enqueue(locks.writer())
    end_session(third)
    for acquirer in expiring:
        assert acquirer.grant.lost.wait(60)
    assert not writer.granted
    reader.release()
    writer.release()
    with FencedReadLock(third, "a", namespace=zkfence_namespace).acquire(timeout=60) as again:
        assert again.token > writer.grant.token


def test_waiting_reader_requeues_after_node_deletion(
    locks: Locks, queue: LockQueue, nodes: Nodes, other_zk: KazooClient
) -> None:
    writer = queue.enqueue(locks.writer())
    reader = queue.enqueue(locks.reader())
    dead = nodes.contenders("a")[1]
    other_zk.delete(dead)
    eventually(lambda: len(nodes.contenders("a")) == 2 and dead not in nodes.contenders("a"), "the waiter requeues")
    writer.release()
    assert reader.grant.path != dead
    reader.release()
