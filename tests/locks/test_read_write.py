"""Readers and writers: who holds beside whom, who waits for whom, and what their tokens do at a receiver."""

from __future__ import annotations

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

from .conftest import Background, Faults, Line, Nodes, Party, watched_by

Connect = Callable[..., zkfence.Client]


class Locks:
    """Makes locks of one name, in either session."""

    def __init__(self, clients: tuple[zkfence.Client, ...], namespace: str) -> None:
        self.clients = clients
        self._namespace = namespace

    def reader(self, session: int = 0) -> FencedReadLock:
        return FencedReadLock(self.clients[session], "a", namespace=self._namespace)

    def writer(self, session: int = 0) -> FencedWriteLock:
        return FencedWriteLock(self.clients[session], "a", namespace=self._namespace)

    def any(self, chance: random.Random) -> _Lock:
        kind = chance.choice((FencedReadLock, FencedReadLock, FencedWriteLock, FencedLock))
        return kind(chance.choice(self.clients), "a", namespace=self._namespace)


@pytest.fixture
def locks(zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str) -> Locks:
    return Locks((zk, other_zk), zkfence_namespace)


def test_readers_hold_side_by_side_and_keep_a_writer_out(locks: Locks, line: Line) -> None:
    readers = [line.stand(locks.reader(number % 2)) for number in range(3)]
    assert [party.grant.token.sequence for party in readers] == [0, 1, 2]
    assert all(party.grant.mode is Mode.READ for party in readers)
    writer = line.stand(locks.writer())
    for party in (readers[1], readers[2], readers[0]):
        assert not writer.granted
        party.release()
        line.settle()
    assert writer.grant.token > readers[2].grant.token
    writer.release()


def test_readers_behind_a_waiting_writer_wait_for_it(locks: Locks, line: Line) -> None:
    """Or a stream of readers would starve it."""
    first = line.stand(locks.reader())
    writer = line.stand(locks.writer(1))
    behind = [line.stand(locks.reader(number % 2)) for number in range(3)]
    assert locks.reader().try_acquire() is None
    assert not any(party.granted for party in behind)
    first.release()
    writer.grant.check()
    line.settle()
    assert not any(party.granted for party in behind)
    writer.release()
    tokens = [party.grant.token for party in behind]
    assert tokens == sorted(tokens)
    for party in behind:
        party.release()


@pytest.mark.parametrize("seed", range(3))
def test_whoever_comes_and_goes_exactly_those_hold_whose_turn_it_is(
    locks: Locks, line: Line, nodes: Nodes, seed: int
) -> None:
    """Against the rule in three lines: FencedLock and FencedWriteLock of one name are the same kind."""
    chance = random.Random(seed)
    present: list[Party] = []

    def its_turn(position: int) -> bool:
        before = present[:position]
        return not (before if not reads(present[position]) else [party for party in before if not reads(party)])

    def reads(party: Party) -> bool:
        return isinstance(party.lock, FencedReadLock)

    coming = 14
    while coming or present:
        if coming and (len(present) < 2 or chance.random() < 0.6):
            coming -= 1
            present.append(line.stand(locks.any(chance)))
        else:
            leaving = chance.choice([party for party in present if party.granted])
            leaving.release()
            present.remove(leaving)
        expected = [its_turn(position) for position in range(len(present))]
        eventually(lambda expected=expected: [party.granted for party in present] == expected, f"{expected} hold")
        line.settle()
        assert [party.granted for party in present] == expected
    tokens = [party.grant.token for party in line.parties]
    assert tokens == sorted(set(tokens)), "tokens rise in the order of arrival"
    assert nodes.contenders("a") == []


@pytest.mark.parametrize("streaming", ["readers", "writers"])
def test_a_stream_of_one_kind_does_not_starve_the_other(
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
    eventually(lambda: len(holders.tokens) > 4, "the stream has begun")
    for _ in range(5):
        hold(locks.writer() if streaming == "readers" else locks.reader())
    stop.append(True)
    rounds = sum(each.result() for each in streams)  # type: ignore[attr-defined]
    assert rounds < 4 * 3000, "the stream ended first"
    holders.check()
    assert len(set(holders.tokens)) == len(holders.tokens) == rounds + 5
    assert nodes.contenders("a") == []


# --- who is woken -----------------------------------------------------------------------------------------------


def test_a_waiting_reader_watches_the_last_writer_before_it_and_nobody_else(
    locks: Locks, line: Line, nodes: Nodes
) -> None:
    parties = [line.stand(locks.reader()), line.stand(locks.writer()), line.stand(locks.writer())]
    parties += [line.stand(locks.reader()), line.stand(locks.reader(1))]
    *_, last_writer, _, own = nodes.contenders("a")
    assert watched_by(locks.clients[1]) == {own, last_writer}
    for party in parties:
        party.release()


# --- at a receiver ----------------------------------------------------------------------------------------------


@pytest.fixture(params=["memory", "file"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MemoryReceiver | FileReceiver]:
    if request.param == "memory":
        yield MemoryReceiver()
    else:
        with FileReceiver(tmp_path) as store:
            yield store


def test_a_reader_reads_and_is_refused_when_it_writes(locks: Locks, store: MemoryReceiver) -> None:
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


def test_a_readers_claim_keeps_out_an_older_writer(locks: Locks, store: MemoryReceiver, other_zk: KazooClient) -> None:
    with locks.writer() as old:
        store.claim("report", old).write(b"old")
        late = old.stamp("report")
        other_zk.delete(old.path)
        with locks.reader(1).acquire(timeout=60) as reader:
            report = store.claim("report", reader)
            with pytest.raises(StaleToken):
                store.apply_stamped("report", b"late", late)
            assert report.read() == b"old"


def test_live_readers_do_not_shut_each_other_out(locks: Locks, store: MemoryReceiver) -> None:
    with locks.writer() as grant:
        store.claim("report", grant).write(b"1")
    with locks.reader() as older, locks.reader(1) as newer:
        before = store.claim("report", older)
        beside = store.claim("report", newer)
        assert before.read() == beside.read() == b"1"
        assert store.claim("report", older).read() == b"1", "an older reader may claim, too"
        assert before.read() == beside.read() == b"1"


def test_a_reader_that_lost_its_lock_does_not_read_what_a_newer_writer_wrote(
    locks: Locks, store: MemoryReceiver, other_zk: KazooClient
) -> None:
    with locks.reader() as old:
        store.claim("report", old)
        late = old.stamp("report")
        assert late.mode is Mode.READ
        other_zk.delete(old.path)
        with locks.writer(1).acquire(timeout=60) as writer:
            report = store.claim("report", writer)
            report.write(b"new")
            with pytest.raises(LockLost):
                old.stamp("report")
            with pytest.raises(StaleToken):
                store.claim("report", late)


# --- a writer becomes a reader ----------------------------------------------------------------------------------


def test_a_writer_becomes_a_reader_and_no_other_writer_gets_in_between(locks: Locks, line: Line, nodes: Nodes) -> None:
    writer = line.stand(locks.writer())
    readers = [line.stand(locks.reader(number)) for number in range(2)]
    next_writer, last_reader = line.stand(locks.writer(1)), line.stand(locks.reader())
    first = writer.grant.downgrade()
    assert (first.mode, first.token) == (Mode.READ, writer.grant.token)
    assert nodes.contenders("a")[0] == first.path
    for party in readers:
        party.grant.check()
    writer.release()  # the end of its `with` block, usually
    for grant in (*(party.grant for party in readers), first):
        line.settle()
        assert not next_writer.granted
        grant.release()
    next_writer.grant.check()
    assert not last_reader.granted
    next_writer.release()
    last_reader.release()


def test_whoever_became_a_reader_reads_what_it_wrote_and_writes_no_more(locks: Locks, store: MemoryReceiver) -> None:
    with locks.writer() as writer:
        written = store.claim("report", writer)
        written.write(b"1")
        with writer.downgrade() as reader, locks.reader(1) as beside:
            for request in (written.read, lambda: written.write(b"2"), writer.check):
                with pytest.raises(GrantReleased):
                    request()
            assert store.claim("report", beside).read() == b"1"
            report = store.claim("report", reader)
            assert report.read() == b"1"
            with pytest.raises(ReadOnlyStamp):
                report.write(b"2")


def test_only_a_writer_that_holds_once_can_become_a_reader(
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


def test_a_reader_that_was_a_writer_is_told_of_its_loss(locks: Locks, other_zk: KazooClient) -> None:
    with locks.writer() as writer, writer.downgrade() as reader:
        other_zk.delete(reader.path)
        assert reader.lost.wait(60)
    with locks.writer() as writer:
        writer._holding._held.watch_no_more(writer._holding)  # it does not hear of it before
        other_zk.delete(writer.path)
        with pytest.raises(LockLost):
            writer.downgrade()


def test_a_writer_that_becomes_a_reader_while_its_node_is_looked_for_has_lost_nothing(
    locks: Locks, monkeypatch: pytest.MonkeyPatch, in_background: Callable[[Callable[[], object]], Background]
) -> None:
    has_begun, may_look = threading.Event(), threading.Event()

    class LateDriver(Driver):
        def run(self, *steps: Any, **options: Any) -> Any:
            has_begun.set()
            assert may_look.wait(60)
            return super().run(*steps, **options)

    monkeypatch.setattr(_held_locks, "Driver", LateDriver)
    with locks.writer() as writer:
        holding = writer._holding
        looking = in_background(lambda: holding._held._verify([holding]))  # type: ignore[attr-defined]
        assert has_begun.wait(60)
        with writer.downgrade() as reader:
            may_look.set()
            looking.result()
            reader.check()


@pytest.mark.parametrize("after_sending", [False, True])
def test_an_interrupted_downgrade_gives_the_lock_back(
    locks: Locks, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, after_sending: bool
) -> None:
    lock = locks.writer()
    for step in range(3):
        faults = Faults()
        faults.raise_at, faults.after_sending = step, after_sending
        monkeypatch.setattr(_grant, "Driver", faults.driver(Driver))
        with lock as grant, pytest.raises(KeyboardInterrupt):
            grant.downgrade()
        eventually(lambda: nodes.contenders("a") == [], "the node is gone")


# --- across a roll ----------------------------------------------------------------------------------------------


def test_readers_of_an_older_epoch_hold_beside_newer_ones_and_keep_writers_out(
    locks: Locks, line: Line, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LockBase, "_ceiling", 2)
    older = [line.stand(locks.reader()), line.stand(locks.reader(1))]
    newer = line.stand(locks.reader())
    assert [party.grant.token.dotted for party in (*older, newer)] == ["1.0", "1.1", "2.0"]
    writer = line.stand(locks.writer(1))
    behind = line.stand(locks.reader(1))
    assert nodes.epochs("a") == [1, 2, 3]
    for party in (older[0], newer, older[1]):
        assert not writer.granted
        assert not behind.granted
        party.release()
        line.settle()
    assert writer.grant.token.dotted == "2.1"
    assert not behind.granted
    writer.release()
    assert behind.grant.token.dotted == "3.0"
    behind.release()


def test_threads_that_share_a_lock_all_come_through_a_roll(
    locks: Locks, line: Line, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What one of them learns of the older epochs holds for the others too: nobody waits for who is gone."""
    monkeypatch.setattr(LockBase, "_ceiling", 1)
    holder = line.stand(locks.reader(1))
    lock = locks.writer()
    assert lock.try_acquire() is None  # it remembers the new epoch from now on, and that the old one is not empty
    monkeypatch.setattr(LockBase, "_ceiling", 100)
    sharing = [line.stand(lock) for _ in range(3)]
    assert not sharing[0].granted
    effects = len(faults.effects)
    for party in (holder, *sharing):
        assert party.grant.token.epoch == (1 if party is holder else 2)
        party.release()
    assert len(faults.effects) - effects < 40, "nobody asks again and again"


# --- leaving and losing -----------------------------------------------------------------------------------------


def test_a_timeout_leaves_nothing_and_lets_those_behind_through(locks: Locks, line: Line, nodes: Nodes) -> None:
    holder = line.stand(locks.reader())
    writer = line.stand(locks.writer(1), timeout=4.0)
    behind = line.stand(locks.reader(1))
    assert not behind.granted
    with pytest.raises(LockTimeout):
        writer.acquiring.result()
    behind.grant.check()
    eventually(lambda: nodes.contenders("a") == [holder.grant.path, behind.grant.path], "the writer's node is gone")
    with pytest.raises(LockTimeout):
        locks.writer(1).acquire(timeout=0.1)
    assert locks.writer(1).try_acquire() is None
    eventually(lambda: len(nodes.contenders("a")) == 2, "nothing stays behind")
    holder.release()
    behind.release()


def test_a_reader_whose_node_is_deleted_loses_and_the_other_one_does_not(
    locks: Locks, line: Line, other_zk: KazooClient
) -> None:
    one, two = line.stand(locks.reader()), line.stand(locks.reader(1))
    writer = line.stand(locks.writer(1))
    other_zk.delete(one.grant.path)
    assert one.grant.lost.wait(60)
    line.settle()
    assert not writer.granted
    two.grant.check()
    two.release()
    writer.release()


def test_the_end_of_a_session_takes_its_readers_along(
    connect: Connect, locks: Locks, line: Line, zkfence_namespace: str, end_session: Callable[[KazooClient], None]
) -> None:
    third = connect()
    doomed = [line.stand(FencedReadLock(third, "a", namespace=zkfence_namespace)) for _ in range(2)]
    reader = line.stand(locks.reader())
    writer = line.stand(locks.writer())
    end_session(third)
    for party in doomed:
        assert party.grant.lost.wait(60)
    assert not writer.granted
    reader.release()
    writer.release()
    with FencedReadLock(third, "a", namespace=zkfence_namespace).acquire(timeout=60) as again:
        assert again.token > writer.grant.token


def test_a_waiting_reader_whose_node_is_deleted_queues_anew(
    locks: Locks, line: Line, nodes: Nodes, other_zk: KazooClient
) -> None:
    writer = line.stand(locks.writer())
    reader = line.stand(locks.reader())
    dead = nodes.contenders("a")[1]
    other_zk.delete(dead)
    eventually(lambda: len(nodes.contenders("a")) == 2 and dead not in nodes.contenders("a"), "it stands in line anew")
    writer.release()
    assert reader.grant.path != dead
    reader.release()
