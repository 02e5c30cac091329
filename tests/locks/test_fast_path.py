"""What an acquisition asks of ZooKeeper: one flight where nobody is there, little where many are, and never a guess
that grants. Exact counts are in tests/core/test_costs.py."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError, NotEmptyError
from kazoo.protocol.connection import _CONNECTION_DROP

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, LockCancelled, LockTimeout, MixedKinds
from zkfence._core._layout import load_watermark
from zkfence._core._operations import (
    Batch,
    Effect,
    Multi,
    Operation,
    SetData,
    WaitChanged,
)
from zkfence._locks import _lock_base
from zkfence._session import _driver, _held_since

from .conftest import Background, Faults, Line, Nodes, contender_in, facts_of, force_slow_path, watched_by

Start = Callable[[Callable[[], Any]], Background]
Connect = Callable[..., zkfence.Client]


def asked(effects: list[Effect]) -> list[Operation]:
    return [operation for effect in effects if isinstance(effect, Batch) for operation in effect.operations]


def drop_connection(client: KazooClient) -> None:
    """Cut the client's connection; it comes back with the same session."""
    client._call(_CONNECTION_DROP, client.handler.async_result())


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Operation]:
    """What the releases send."""
    sent: list[Operation] = []
    do = _driver.Driver._do

    def record(driver: _driver.Driver, effect: Effect) -> Any:
        if isinstance(effect, Batch) and type(driver) is _driver.Driver:
            sent.extend(effect.operations)
        return do(driver, effect)

    monkeypatch.setattr(_driver.Driver, "_do", record)
    return sent


# --- nobody is there --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_new_object", [False, True])
def test_a_lock_that_is_reused_without_contention_takes_one_round_trip(
    zk, lock, zkfence_namespace, faults, is_new_object
):
    def round_trips():
        faults.effects.clear()
        (FencedLock(zk, "a", namespace=zkfence_namespace) if is_new_object else lock).acquire().release()
        return sum(isinstance(effect, Batch) for effect in faults.effects)

    eventually(lambda: round_trips() == 1, "the fast path is taken")


def test_the_next_client_is_granted_the_lock_without_a_read(faults, line, lock, other, monkeypatch):
    lock.acquire().release()
    monkeypatch.setattr(_held_since, "_LONG", 3600.0)  # its write would wake the waiter
    holder, waiter = line.stand(lock), line.stand(other)
    faults.effects.clear()
    holder.release()
    waiter.release()
    assert all(isinstance(each, Multi) for each in asked(faults.effects)), "at most a proof of the session"


def test_the_next_client_does_not_take_a_downgrade_for_a_release(line, lock, other):
    lock.acquire().release()
    holder, waiter = line.stand(lock), line.stand(other)
    with holder.grant.downgrade():
        line.settle()
        assert not waiter.granted
    waiter.release()


def be_alone(lock: FencedLock) -> None:
    """So often that the lock's next acquisition expects nobody."""
    for _ in range(4):
        lock.acquire().release()
    assert facts_of(lock).prediction.is_alone


def test_one_that_expects_nobody_waits_for_whoever_is_there(lock: FencedLock, other: FencedLock) -> None:
    be_alone(lock)
    with other:
        assert lock.try_acquire() is None
    be_alone(lock)
    with other, pytest.raises(LockTimeout):
        lock.acquire(timeout=0.3)
    lock.acquire(timeout=60).release()


def test_one_that_expects_nobody_is_not_granted_the_same_number_of_another_namespace(
    lock: FencedLock, other: FencedLock, other_zk: KazooClient, zkfence_namespace: str
) -> None:
    be_alone(lock)
    released = facts_of(lock).prediction.last
    other_zk.delete(zkfence_namespace, recursive=True)
    while (grant := other.acquire(timeout=60)).token.sequence < released:
        grant.release()
    with pytest.raises(LockTimeout):  # the next number, and nobody of its own session in front
        lock.acquire(timeout=0.3)
    grant.check()
    grant.release()


def test_a_holder_is_told_that_its_node_is_gone_however_short_its_way_was(
    lock: FencedLock, other_zk: KazooClient
) -> None:
    be_alone(lock)
    with lock as grant:
        other_zk.delete(grant.path)
        assert grant.lost.wait(60)


def test_nobody_waits_for_one_of_its_own_lock_that_is_not_there_any_more(lock: FencedLock, other: FencedLock) -> None:
    be_alone(lock)
    with other:
        assert lock.try_acquire() is None
    lock.acquire(timeout=60).release()
    be_alone(lock)
    lock.acquire()._release_later()
    eventually(lambda: not lock._session._errands_running, "it is released")
    lock.acquire(timeout=60).release()


def test_one_behind_another_thread_that_gives_up_is_not_granted_the_lock(
    lock: FencedLock, zk: zkfence.Client, zkfence_namespace: str, faults: Faults, in_background: Start,
) -> None:  # fmt: skip
    be_alone(lock)
    impatient = FencedLock(zk, "a", namespace=zkfence_namespace)  # so that it can be cancelled alone
    with lock:
        second = in_background(lambda: impatient.acquire(timeout=60))
        eventually(lambda: any(isinstance(effect, WaitChanged) for effect in faults.effects), "the second waits")
        faults.effects.clear()
        third = in_background(lambda: lock.acquire(timeout=60))
        eventually(lambda: any(isinstance(effect, WaitChanged) for effect in faults.effects), "the third waits for it")
        faults.effects.clear()
        impatient.cancel()
        with pytest.raises(LockCancelled):
            second.result()
        eventually(lambda: any(isinstance(effect, WaitChanged) for effect in faults.effects), "it waits for the first")
        assert not third.done
    third.result().release()


def test_one_that_waits_for_longer_than_a_moment_hears_that_its_node_is_gone(
    lock: FencedLock, other_zk: KazooClient, zk: zkfence.Client, nodes: Nodes, in_background: Start
) -> None:
    be_alone(lock)
    with lock as grant:
        waiting = in_background(lambda: lock.acquire(timeout=60))
        eventually(lambda: len(nodes.contenders("a")) == 2, "it stands in line")
        first = nodes.contenders("a")[1]
        eventually(lambda: watched_by(zk) == {grant.path, first}, "both nodes are watched")
        other_zk.delete(first)
        eventually(lambda: len(nodes.contenders("a")) == 2, "it stands in line anew")
        assert not waiting.done
    waiting.result().release()


def test_a_release_deletes_no_node_of_another_namespace(
    lock: FencedLock, other: FencedLock, other_zk: KazooClient, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock._held, "watch", lambda: True)  # it is not told of its own node
    be_alone(lock)
    with lock as grant:
        other_zk.delete(zkfence_namespace, recursive=True)
        while (rival := other.acquire(timeout=60)).path != grant.path:
            rival.release()
    assert other_zk.exists(rival.path)
    rival.release()


def test_one_that_does_not_wait_gives_up_on_a_listing_and_not_on_a_guess(lock: FencedLock, zk: zkfence.Client) -> None:
    """A node that is no contender makes it look as if somebody were in front."""
    with lock as grant:
        zk.create(f"{grant.path.rpartition('/')[0]}/notes")
    free = lock.try_acquire()
    assert free is not None
    free.release()


def test_what_another_session_has_learned_is_not_believed(
    lock: FencedLock,
    zk: zkfence.Client,
    faults: Faults,
    end_session: Callable[[KazooClient], None],
) -> None:
    """A wiped ensemble may count its transactions from the beginning again."""
    with lock as grant:
        end_session(zk)
        assert grant.lost.wait(60)
    eventually(lambda: lock._session.session_id is not None, "there is a new session")
    faults.effects.clear()
    lock.acquire(timeout=60).release()
    assert not contender_in(faults.effects[0])
    assert isinstance(faults.effects[0], Batch), "it asks for the epoch"


def test_a_thread_waits_for_another_one_of_the_same_lock(lock: FencedLock, line: Line) -> None:
    lock.acquire().release()
    parties = [line.stand(lock) for _ in range(3)]
    for number, party in enumerate(parties):
        assert not any(each.granted for each in parties[number + 1 :])
        party.release()


CROWD = 24

# --- one that is not alone, or not there any more ---------------------------------------------------------------


def after_the_create(faults: Faults, act: Callable[[], None], *, flight: int = 1) -> None:
    """Have something happen once, before the so-many-th flight behind the contender's creation."""
    seen: list[Effect] = []

    def before(effect: Effect) -> None:
        if contender_in(effect) or (seen and isinstance(effect, Batch)):
            seen.append(effect)
        if len(seen) == flight + 1:
            faults.before = lambda effect: None
            act()

    faults.before = before


@pytest.mark.parametrize("successor", [False, True])
def test_an_only_child_that_is_somebody_else_is_no_grant(
    lock: FencedLock, other: FencedLock, other_zk: KazooClient, nodes: Nodes, faults: Faults, successor: bool
) -> None:
    """The own node is deleted between its creation and the look, and the one child that is left is the next one."""
    lock.acquire().release()
    force_slow_path(lock)
    grants: list[zkfence.Grant] = []

    def act() -> None:
        (own,) = nodes.contenders("a")
        other_zk.delete(own)
        if successor:
            grants.append(other.acquire(timeout=60))

    after_the_create(faults, act)
    if successor:
        with pytest.raises(LockTimeout):
            lock.acquire(timeout=0.5)
        grants[0].check()
        grants[0].release()
    else:
        with lock.acquire(timeout=60) as grant:
            assert nodes.contenders("a") == [grant.path]


def test_a_node_that_is_deleted_while_a_look_is_under_way_is_not_granted(
    lock: FencedLock, other_zk: KazooClient, nodes: Nodes, faults: Faults, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The own node is replaced between the create and the read behind it, which shows one child."""
    lock.acquire().release()
    kazoo = lock._session.kazoo
    send = kazoo.send
    cut: list[bool] = []

    def split(operations: Any, acl: Any, done: Callable[..., object]) -> Any:
        if not cut and len(operations) == 2:
            cut.append(True)
            heard = threading.Event()
            head = send(operations[:1], acl, lambda answers: heard.set())
            assert heard.wait(60)
            (own,) = nodes.contenders("a")
            other_zk.delete(own)
            other_zk.create(f"{own.rpartition('/')[0]}/notes")
            answers = send(operations[1:], acl, lambda answers: None)
            answers._done = done
            answers.replies[:0] = head.replies
            answers.check()
            return answers
        return send(operations, acl, done)

    monkeypatch.setattr(kazoo, "send", split)
    with lock.acquire(timeout=60) as grant:
        assert cut
        grant.check()
        assert other_zk.exists(grant.path)


@pytest.mark.parametrize(("what", "number"), [("node", 2), ("node", 3), ("node", CROWD), ("namespace", 2)])
def test_a_waiter_that_loses_its_node_between_wake_and_look_queues_anew(
    faults: Faults, line: Line, zk: zkfence.Client, other: FencedLock, other_zk: KazooClient, zkfence_namespace: str,
    nodes: Nodes, what: str, number: int, monkeypatch,
) -> None:  # fmt: skip
    """Also where the namespace was deleted and made anew, and somebody else has a node of the same name."""
    monkeypatch.setattr(_lock_base, "_HANDOFF", b"")  # as behind an earlier release
    lock = FencedLock(zk, "a", namespace=zkfence_namespace)
    lock.acquire().release()
    # Neighbours are of different sessions: within one, there is no look.
    parties = [line.stand((other, lock)[place % 2]) for place in range(number)]
    rivals: list[zkfence.Grant] = []

    def before(effect: Effect) -> None:
        if isinstance(effect, Batch):
            faults.before = lambda effect: None
            second = nodes.contenders("a")[0]
            if what == "node":
                other_zk.delete(second)
                return
            other_zk.delete(zkfence_namespace, recursive=True)
            while not rivals or rivals[-1].path != second:
                if rivals:
                    rivals[-1].release()
                rivals.append(other.acquire(timeout=60))

    first = parties.pop(0)
    if number == CROWD:  # the second one writes a watermark
        first.release()
        first = parties.pop(0)
        first.grant.check()
    faults.before = before
    first.release()
    if what == "namespace":
        line.settle()
        assert not any(party.granted for party in parties)
        rivals[-1].check()
        rivals[-1].release()
    tokens = serve_all(line)
    assert len(tokens) == len(parties)
    assert nodes.contenders("a") == []


def test_a_lock_is_handed_on_within_a_session_and_then_to_another(line, lock, other):
    lock.acquire().release()
    parties = [line.stand(lock) for _ in range(3)]
    stranger = line.stand(other)
    for party, follower in pairwise(parties):
        party.release()
        follower.grant.check()
    assert not stranger.granted
    parties[-1].release()
    stranger.grant.check()
    stranger.release()


def test_a_predecessor_that_changes_is_still_watched(
    line: Line, lock: FencedLock, other: FencedLock, zk: zkfence.Client
) -> None:
    """A watch fires once, and a change is no deletion."""
    holder, waiting = line.stand(lock), line.stand(other)
    for change in (1, 2, 3):
        zk.set(holder.grant.path, b"%d" % change)
        line.settle()
        assert not waiting.granted
    holder.release()
    waiting.release()


def test_a_connection_that_is_lost_between_the_flights_leaves_the_node_watched(
    lock: FencedLock, zk: zkfence.Client, other_zk: KazooClient, nodes: Nodes, faults: Faults
) -> None:
    lock.acquire().release()
    force_slow_path(lock)

    def act() -> None:
        connection = lock._session.connection
        drop_connection(zk)
        eventually(lambda: lock._session.connection != connection and zk.connected, "it is connected again")

    after_the_create(faults, act)
    with lock.acquire(timeout=60) as grant:
        assert nodes.contenders("a") == [grant.path]
        eventually(lambda: watched_by(zk) == {grant.path}, "its node is watched")
        other_zk.delete(grant.path)
        assert grant.lost.wait(60)


@pytest.mark.parametrize("rival", [False, True], ids=["alone", "a rival comes"])
@pytest.mark.parametrize("known", [False, True], ids=["new", "known"])
@pytest.mark.parametrize("what", ["/locks/a/{epoch}", "/locks/a", ""], ids=["counter path", "lock", "namespace"])
def test_what_is_deleted_and_made_anew_at_any_step_makes_no_two_holders(
    zk: zkfence.Client, other: FencedLock, other_zk: KazooClient, zkfence_namespace: str, nodes: Nodes, faults: Faults,
    what: str, known: bool, rival: bool,
) -> None:  # fmt: skip
    last = 0
    for point in itertools.count():
        faults.before = lambda effect: None
        lock = FencedLock(zk, "a", namespace=zkfence_namespace)
        if known:
            lock.acquire(timeout=60).release()
        else:
            lock._session.cache.forget_lock(lock._lock_path)
        if not other_zk.exists(f"{zkfence_namespace}/locks/a"):
            other.acquire(timeout=60).release()
        start = len(faults.effects)
        rivals: list[zkfence.Grant] = []

        def before(
            effect: Effect, start: int = start, point: int = point, rivals: list[zkfence.Grant] = rivals
        ) -> None:
            if len(faults.effects) == start + point + 1:
                faults.before = lambda effect: None
                path = what.format(epoch=nodes.epochs("a")[-1])
                other_zk.delete(f"{zkfence_namespace}{path}", recursive=True)
                if rival:
                    rivals.append(other.acquire(timeout=60))

        faults.before = before
        grant = lock.try_acquire() if rival else lock.acquire(timeout=60)
        if faults.before is before:
            assert grant is not None
            grant.release()
            break
        if rivals:
            assert grant is None or grant.lost.wait(60), "only one of them may live"
            rivals[0].check()
            eventually(lambda rivals=rivals: nodes.contenders("a") == [rivals[0].path], "only the rival is there")
            rivals[0].release()
        else:
            assert grant is not None
            if nodes.contenders("a") != [grant.path]:  # it was deleted behind the last look
                assert grant.lost.wait(60)
            elif what:
                grant.check()
                assert grant.token > last
                last = grant.token
        if grant is not None:
            grant.release()
        eventually(lambda: nodes.contenders("a") == [], "nothing stays behind")
    assert point >= (2 if known else 3)


# --- many are there ---------------------------------------------------------------------------------------------


@pytest.fixture
def crowd(lock: FencedLock, zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, line: Line) -> Line:
    """A holder and many that wait, in two sessions, all of whom know the lock."""
    locks = [FencedLock(client, "a", namespace=zkfence_namespace) for client in (zk, other_zk)]
    for each in locks:
        each.acquire().release()
    for number in range(CROWD):
        line.stand(locks[number % 2])
    return line


def test_the_watermark_is_the_last_holders_number_and_grows(crowd: Line, zk: zkfence.Client, nodes: Nodes) -> None:
    counter = nodes.contenders("a")[0].rpartition("/")[0]
    marks = []
    for party in crowd.parties:
        grant = party.grant
        party.release()
        marks.append(load_watermark(zk.get(counter)[0]))
        assert marks[-1] <= grant.token.sequence
    assert marks == sorted(marks)
    assert len(set(marks)) >= CROWD - 17, "as long as there is a crowd"
    assert max(marks) <= crowd.parties[-1].grant.token.sequence


def test_one_that_leaves_the_crowd_without_having_held_writes_no_watermark_and_lets_nobody_in(
    crowd, zk, other_zk, zkfence_namespace, nodes
):
    counter = nodes.contenders("a")[0].rpartition("/")[0]
    impatient, behind = (crowd.stand(FencedLock(other_zk, "a", namespace=zkfence_namespace)) for _ in range(2))
    before, _ = zk.get(counter)
    impatient.lock.cancel()
    with pytest.raises(LockCancelled):
        impatient.acquiring.result()
    eventually(lambda: len(nodes.contenders("a")) == CROWD + 1, "it has left the queue")
    crowd.settle()
    assert not behind.granted
    assert zk.get(counter)[0] == before
    tokens = []
    for party in [*crowd.parties[:CROWD], behind]:
        tokens.append(party.grant.token)
        party.release()
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("kind", ["reader", "semaphore"])
def test_who_may_hold_beside_others_writes_no_watermark(
    zk: zkfence.Client, zkfence_namespace: str, kind: str, sent: list[Operation], line: Line
) -> None:
    if kind == "reader":
        lock: Any = FencedReadLock(zk, "a", namespace=zkfence_namespace)
    else:
        lock = FencedSemaphore(zk, "a", permits=20, namespace=zkfence_namespace)
    parties = [line.stand(lock) for _ in range(20)]
    sent.clear()
    for party in parties:
        party.release()
    assert not any(isinstance(part, SetData) for each in sent if isinstance(each, Multi) for part in each.operations)
    assert zk.get(f"{zkfence_namespace}/locks/a/1")[0] == b""


JUNK = [
    b"junk", b"\xff", b"[]", b"7", b"null", b'{"v":2,"gone":1000}', b'{"gone":1000}', b'{"v":1}',
    b'{"v":1,"gone":null}',
    b'{"v":1,"gone":[]}', b'{"v":1,"gone":"1000"}', b'{"v":1,"gone":-5}', b'{"v":1,"gone":1e3}', b'{"v":1,"gone":true}',
    b'{"v":1,"gone":NaN}', b'{"v":1,"gone":Infinity}', b'{"v":1,"gone":2}',
]  # fmt: skip


def test_a_watermark_that_is_junk_or_old_never_grants(
    crowd: Line, zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes,
) -> None:  # fmt: skip
    counter = nodes.contenders("a")[0].rpartition("/")[0]
    lock = FencedLock(other_zk, "a", namespace=zkfence_namespace)
    tokens = []
    for data, party in zip(JUNK, crowd.parties, strict=False):
        zk.set(counter, data)
        assert lock.try_acquire() is None
        with pytest.raises(LockTimeout):
            lock.acquire(timeout=0.02)
        eventually(lambda: len(nodes.contenders("a")) == CROWD - len(tokens), "they have left")
        waiting = nodes.contenders("a")
        zk.delete(waiting[5])  # it has to queue anew, and the one behind it has lost its predecessor
        eventually(lambda waiting=waiting: len(nodes.contenders("a")) == len(waiting), "it stands in line anew")
        crowd.settle()
        assert sum(party.granted for party in crowd.parties) == len(tokens) + 1, data
        holders = [party for party in crowd.parties if party.granted and party.grant.remaining()]
        assert len(holders) == 1
        tokens.append(holders[0].grant.token)
        del party
        holders[0].release()
        eventually(lambda: sum(party.granted for party in crowd.parties) == len(tokens) + 1, "the next one holds")
    assert tokens == sorted(set(tokens))
    serve_all(crowd)
    assert nodes.contenders("a") == []


def serve_all(line: Line) -> list[zkfence.Token]:
    """Release whoever holds until everybody has held."""
    tokens = []
    left = [party for party in line.parties if not party.granted or party.grant.remaining()]
    deadline = time.monotonic() + 60
    while left:
        assert time.monotonic() < deadline
        holding = [party for party in left if party.granted]
        assert len(holding) <= 1
        for party in holding:
            assert party.lock._session.client.exists(party.grant.path), "it holds, and has a node"
            tokens.append(party.grant.token)
            party.release()
            left.remove(party)
        time.sleep(0.001)
    assert tokens == sorted(set(tokens))
    return tokens


def test_one_that_looks_again_in_a_crowd_is_not_granted_before_its_turn(
    crowd: Line, zk: zkfence.Client, nodes: Nodes
) -> None:
    """Not even the next one, which may take the watermark for its predecessor's."""
    parties = crowd.parties
    for number in range(3):
        parties[number].release()
        parties[number + 1].grant.check()
    for path in nodes.contenders("a"):
        zk.set(path, zk.get(path)[0])
    crowd.settle()
    eventually(lambda: all(party.was_woken for party in parties[4:]), "every one of them has looked again")
    assert sum(party.granted for party in parties) == 4
    serve_all(crowd)


def test_a_reader_in_the_crowd_is_waited_for_by_those_behind_it(
    crowd: Line, zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    """Its name is not the one that is guessed."""
    for kind in (FencedReadLock, FencedReadLock, FencedLock, FencedReadLock, FencedLock):
        crowd.stand(kind(zk, "a", namespace=zkfence_namespace))
    tokens = []
    for party in crowd.parties:
        tokens.append(party.grant.token)
        party.release()
    assert tokens == sorted(set(tokens))
    assert nodes.contenders("a") == []


def test_another_kind_in_the_crowd_is_told_of(
    crowd: Line, zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes
) -> None:
    counter = nodes.contenders("a")[0].rpartition("/")[0]
    stray = zk.create(f"{counter}/s3-", b"{}", ephemeral=True, sequence=True)
    lock = FencedLock(other_zk, "a", namespace=zkfence_namespace)
    for _ in range(2):
        with pytest.raises(MixedKinds) as caught:
            lock.acquire(timeout=60)
        assert caught.value.path == stray
    zk.delete(stray)
    serve_all(crowd)


# --- everything at once -----------------------------------------------------------------------------------------


class Witness:
    """Sees who holds, and which nodes have been deleted behind the holders' backs."""

    def __init__(self) -> None:
        self.tokens: list[zkfence.Token] = []
        self.overlaps: list[str] = []
        self._lock = threading.Lock()
        self._inside: dict[str, zkfence.Grant] = {}
        self._deleted: set[str] = set()

    def deleting(self, path: str) -> None:
        with self._lock:
            self._deleted.add(path)

    def enter(self, grant: zkfence.Grant) -> None:
        """A grant whose node was deleted before is a zombie's, and takes no part. So are those that it finds."""
        with self._lock:
            if grant.path in self._deleted or not grant.remaining():
                return
            for path, other in self._inside.items():
                if path not in self._deleted and other.remaining():
                    self.overlaps.append(f"{grant!r} beside {other!r}")
            if self.tokens and grant.token <= self.tokens[-1]:
                self.overlaps.append(f"{grant!r} after {self.tokens[-1].dotted}")
            self.tokens.append(grant.token)
            self._inside[grant.path] = grant

    def leave(self, grant: zkfence.Grant) -> None:
        with self._lock:
            self._inside.pop(grant.path, None)


class Chaos:
    """Deletes contenders and idle counter paths, and cuts connections."""

    def __init__(self, zk: KazooClient, clients: list[zkfence.Client], path: str, witness: Witness, seed: int) -> None:
        self._zk, self._clients, self._path, self._witness = zk, clients, path, witness
        self._chance = random.Random(seed)
        self.done = {"contender": 0, "counter path": 0, "connection": 0, "junk": 0}

    def act(self) -> None:
        what = self._chance.choice(["contender", "contender", "counter path", "connection", "junk"])
        try:
            if what == "connection":
                drop_connection(self._chance.choice(self._clients))
            else:
                epochs = self._zk.get_children(self._path)
                counter = f"{self._path}/{self._chance.choice(epochs)}"
                if what == "contender":
                    doomed = f"{counter}/{self._chance.choice(self._zk.get_children(counter))}"
                    self._witness.deleting(doomed)
                    self._zk.delete(doomed)
                elif what == "junk":
                    self._zk.set(counter, self._chance.choice(JUNK[:-1]))
                else:
                    self._zk.delete(counter)  # which only works when nobody is there
        except (NoNodeError, NotEmptyError, IndexError):
            return
        self.done[what] += 1


@pytest.mark.parametrize("acts", [100, pytest.param(2000, marks=pytest.mark.long)], ids=["short", "long"])
def test_chaos_never_makes_two_holders_and_everybody_is_served(
    connect: Connect, zk: zkfence.Client, zkfence_namespace: str, nodes: Nodes, acts: int,
) -> None:  # fmt: skip
    clients = [connect() for _ in range(3)]
    shared = [FencedLock(client, "a", namespace=zkfence_namespace) for client in clients]
    shared[0].acquire().release()
    witness = Witness()
    seed = 1 if acts == 100 else random.randrange(10**6)
    chaos = Chaos(zk, clients, f"{zkfence_namespace}/locks/a", witness, seed)
    served: list[int] = [0] * 24
    failures: list[BaseException] = []
    stop = threading.Event()

    def work(number: int) -> None:
        chance = random.Random(f"{seed} {number}")
        lock = shared[number % 3] if number % 2 else FencedLock(clients[number % 3], "a", namespace=zkfence_namespace)
        try:
            while not stop.is_set():
                try:
                    grant = lock.acquire(timeout=chance.choice([0.01, 0.1, 30.0, 30.0, 30.0]))
                except LockTimeout as error:
                    if error.timeout > 1:
                        raise  # everybody is served
                    continue
                witness.enter(grant)
                if chance.random() < 0.3:
                    time.sleep(chance.random() * 0.003)
                witness.leave(grant)
                grant.release()
                served[number] += 1
                if chance.random() < 0.3:
                    time.sleep(chance.random() * 0.05)  # now and then nobody is there
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(24)]
    for thread in threads:
        thread.start()
    while not failures and (sum(chaos.done.values()) < acts or not all(served)):
        chaos.act()
        time.sleep(0.01)
    stop.set()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    assert not failures, f"seed {seed}: {failures}"
    assert not witness.overlaps, f"seed {seed}: {witness.overlaps}"
    eventually(lambda: nodes.contenders("a") == [], "nothing stays behind")
