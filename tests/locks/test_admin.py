"""Tests for lock administration: the overview, breaking a lock, and removing idle locks."""

import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, RepairRefused, Token
from zkfence._admin import _locks
from zkfence._admin._locks import IdleLocks, break_lock, contenders_of, find_idle, overview, tidy
from zkfence.testing import LocalEnsemble, Zombie
from zkfence_receivers import FileReceiver, StaleToken, Stamp

from .conftest import Background, LockQueue

Connect = Callable[..., zkfence.Client]
STOPPED = Path(__file__).with_name("tools") / "stopped_process.py"


# --- overview ---


def test_overview_sorts_by_waiter_count_then_hold_time(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, queue: LockQueue
) -> None:
    def make(name: str) -> FencedLock:
        return FencedLock(zk, name, namespace=zkfence_namespace, info=f"job {name}")

    names = ["held first", "held later", "busy", "busier", "free"]
    grants = {name: make(name).acquire(timeout=60) for name in names}
    grants.pop("free").release()
    waiting = [queue.enqueue(make(name)) for name in ("busy", "busier", "busier")]
    found = overview(other_zk, namespace=zkfence_namespace)
    assert (found.names, found.denied) == (5, 0)
    assert [(each.lock_name, each.waiting) for each in found.in_use] == [
        ("busier", 2), ("busy", 1), ("held first", 0), ("held later", 0),
    ]  # fmt: skip
    for each in found.in_use:
        (holder,) = each.holders
        assert (holder.token, holder.info) == (grants[each.lock_name].token, f"job {each.lock_name}")
    some = overview(other_zk, namespace=zkfence_namespace, pattern="*r").in_use
    assert [each.lock_name for each in some] == ["busier", "held later"]
    for grant in grants.values():
        grant.release()
    for acquirer in waiting:
        acquirer.release()


def test_overview_lists_semaphore_as_one_lock(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, queue: LockQueue
) -> None:
    acquirers = [queue.enqueue(FencedSemaphore(zk, "s", permits=2, namespace=zkfence_namespace)) for _ in range(3)]
    (only,) = overview(other_zk, namespace=zkfence_namespace).in_use
    assert (only.lock_name, only.waiting) == ("s", 1)
    tokens = [acquirer.grant.token for acquirer in acquirers[:2]]
    assert [each.token for each in only.holders] == tokens
    for name in ("s", "s#0", "s#1"):
        assert [each.token for each in contenders_of(other_zk, name, namespace=zkfence_namespace)] == [*tokens, None]
    for acquirer in acquirers:
        acquirer.release()


def test_missing_namespace_has_no_locks(zk: zkfence.Client, zkfence_namespace: str) -> None:
    assert overview(zk, namespace=zkfence_namespace).names == 0
    assert find_idle(zk, 0, namespace=zkfence_namespace).names == 0
    assert not zk.exists(zkfence_namespace)


def test_locks_of_other_users_are_counted_but_not_removed(
    connect: Connect, zk: zkfence.Client, zkfence_namespace: str
) -> None:
    use(zk, zkfence_namespace, "ours")
    others = connect(auth=[("digest", "others:pw")])
    for name, acl in {"private": [], "readable": [make_acl("world", "anyone", read=True)]}.items():
        acl.append(make_digest_acl("others", "pw", all=True))
        FencedLock(others, name, namespace=zkfence_namespace, acl=acl).acquire(timeout=60).release()
    found = overview(zk, namespace=zkfence_namespace)
    assert (found.names, found.denied) == (3, 1)
    done = tidy(zk, find_idle(zk, 0, namespace=zkfence_namespace))
    assert (done.removed, list(done.refused)) == (1, ["readable"])


# --- breaking a lock ---


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a", "s#0"])
def test_break_lock_fences_paused_holder(
    zkfence_ensemble: LocalEnsemble,
    zk: zkfence.Client,
    zkfence_namespace: str,
    queue: LockQueue,
    tmp_path: Path,
    name: str,
) -> None:
    """For a semaphore, `break_lock` accepts the slot name and must free both the queue position and the slot."""
    command = [sys.executable, str(STOPPED), zkfence_ensemble.hosts, zkfence_namespace, str(tmp_path), name]
    with ExitStack() as stack:
        worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        stack.enter_context(worker)
        assert worker.stdin is not None
        assert worker.stdout is not None
        stamp = Stamp.from_json(worker.stdout.readline())
        zombie = stack.enter_context(Zombie(worker))
        zombie.pause()
        successor = queue.enqueue(
            FencedLock(zk, "a", namespace=zkfence_namespace)
            if name == "a"
            else FencedSemaphore(zk, "s", permits=1, namespace=zkfence_namespace)
        )
        assert not successor.granted

        began = time.monotonic()
        former = break_lock(zk, name, stamp.token, namespace=zkfence_namespace)
        assert (former.pid, former.info) == (worker.pid, "stuck")
        grant = successor.grant
        print(f"the next one was served after {time.monotonic() - began:.3f} s")

        with FileReceiver(tmp_path) as store:
            data = store.claim("data", grant)
            with pytest.raises(StaleToken):
                store.apply_stamped("data", b"late", stamp)
            zombie.resume()
            worker.stdin.write("\n")
            worker.stdin.flush()
            assert worker.stdout.readline().strip() in ("LockLost", "StaleToken")
            data.write(b"new")
            assert data.read() == b"new"
        successor.release()


def test_break_lock_requires_current_token(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, queue: LockQueue
) -> None:
    acquirers = [queue.enqueue(FencedLock(client, "a", namespace=zkfence_namespace)) for client in (zk, other_zk, zk)]
    first = acquirers[0].grant
    for token in (first.token + 1, Token.of(first.token.epoch + 1, 0)):
        with pytest.raises(RepairRefused, match=first.token.dotted):
            break_lock(other_zk, "a", Token(token), namespace=zkfence_namespace)
    break_lock(other_zk, "a", first.token, namespace=zkfence_namespace)
    assert first.lost.wait(60)
    second = acquirers[1].grant
    with pytest.raises(RepairRefused, match=second.token.dotted):
        break_lock(other_zk, "a", first.token, namespace=zkfence_namespace)
    second.check()
    for acquirer in acquirers:
        acquirer.release()


def test_break_lock_affects_only_one_reader(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, queue: LockQueue
) -> None:
    first, second = (queue.enqueue(FencedReadLock(zk, "a", namespace=zkfence_namespace)) for _ in range(2))
    break_lock(other_zk, "a", second.grant.token, namespace=zkfence_namespace)
    assert second.grant.lost.wait(60)
    first.grant.check()
    first.release()


# --- removing idle locks ---


def use(zk: KazooClient, namespace: str, name: str) -> Token:
    with FencedLock(zk, name, namespace=namespace).acquire(timeout=60) as grant:
        return grant.token


def names(zk: KazooClient, namespace: str) -> list[str]:
    return sorted(zk.get_children(f"{namespace}/locks"))


def test_removed_locks_are_recreated_with_higher_tokens(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str
) -> None:
    before = {name: use(zk, zkfence_namespace, name) for name in ("a", "b", "held", "kept")}
    with FencedLock(zk, "held", namespace=zkfence_namespace) as grant:
        found = find_idle(other_zk, 0, namespace=zkfence_namespace, pattern="[abh]*")
        assert (found.names, sorted(found.lock_names)) == (4, ["a", "b"])
        assert len(names(zk, zkfence_namespace)) == 4, "find_idle changes nothing"
        assert tidy(other_zk, found).removed == 2
        assert names(zk, zkfence_namespace) == ["held", "kept"]
        grant.check()
    after = {name: use(zk, zkfence_namespace, name) for name in before}
    assert after["a"] > max(before.values())
    assert after["b"] > max(before.values())
    assert after["kept"] == before["kept"] + 1


def test_idle_time_is_estimated_from_timestamps_of_newer_nodes(
    zk: zkfence.Client, zkfence_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ZooKeeper does not record when a lock was last used.

    The idle time of the newest lock is therefore unknown until `tidy` has written a timestamp.
    """

    def find() -> IdleLocks:
        return find_idle(zk, 3600, namespace=zkfence_namespace)

    for name in ("a", "b", "c"):
        use(zk, zkfence_namespace, name)
    assert find().lock_names == [], "all locks were used within the hour"
    monkeypatch.setattr(_locks, "time", lambda: time.time() + 7200)
    found = find()
    assert (found.lock_names, len(found.undated)) == (["a", "b"], 1)
    use(zk, zkfence_namespace, "b")
    assert tidy(zk, found).removed == 1
    assert names(zk, zkfence_namespace) == ["b", "c"], "b was used since it was found idle"
    use(zk, zkfence_namespace, "b")
    found = find()
    assert (found.lock_names, len(found.undated)) == (["c"], 1)


def instant() -> float:
    """Return a time that is after all earlier timestamps of the server and before all later ones."""
    start = time.time()
    eventually(lambda: time.time() > start + 0.004, "the clock advances")
    return start + 0.002


@pytest.fixture
def tidy_before(zk, zkfence_namespace, monkeypatch):
    """Return a function that removes the locks that were last used before a time, while a temporary lock exists."""

    def run(cutoff: float) -> IdleLocks:
        monkeypatch.setattr(_locks, "time", lambda: cutoff + 3600)
        with FencedLock(zk, "temporary", namespace=zkfence_namespace, temporary=True):
            found = find_idle(zk, 3600, namespace=zkfence_namespace)
            tidy(zk, found)
        zk.delete(f"{zkfence_namespace}/locks/temporary", recursive=True)  # as the server does within two minutes
        return found

    return run


def test_second_run_removes_ordinary_locks_among_temporary_ones(zk, zkfence_namespace, tidy_before):
    for name in "abcabc":
        use(zk, zkfence_namespace, name)
    assert sorted(tidy_before(instant()).undated) == ["a", "b", "c"]
    assert tidy_before(instant()).undated == []
    assert names(zk, zkfence_namespace) == []


def test_frequent_runs_do_not_postpone_removal(zk, zkfence_namespace, tidy_before):
    start = instant()
    for name in "abab":
        use(zk, zkfence_namespace, name)
    assert tidy_before(start).undated == [], "both locks are known to be recent"
    after_first_run = instant()
    for _ in range(4):
        use(zk, zkfence_namespace, "busy")
        assert tidy_before(start).lock_names == []
    tidy_before(after_first_run)
    assert names(zk, zkfence_namespace) == ["busy"]


def test_lock_in_regular_use_does_not_keep_idle_lock_undated(zk, zkfence_namespace, tidy_before):
    for name in ("idle", "busy", "busy", "idle"):
        use(zk, zkfence_namespace, name)
    for _ in range(3):
        cutoff = instant()
        tidy_before(cutoff - 60)
        use(zk, zkfence_namespace, "busy")
    tidy_before(cutoff)
    assert names(zk, zkfence_namespace) == ["busy"]


def test_tidy_skips_inconsistent_locks(zk: zkfence.Client, zkfence_namespace: str) -> None:
    for name in ("a", "b", "c", "d"):
        use(zk, zkfence_namespace, name)
    zk.create(f"{zkfence_namespace}/locks/a/1/note")
    zk.create(f"{zkfence_namespace}/locks/b/readme")
    zk.create(f"{zkfence_namespace}/locks/strange")
    zk.set(f"{zkfence_namespace}/epoch", b"3")  # lock d (epoch 4) would be recreated with lower tokens
    assert tidy(zk, find_idle(zk, 0, namespace=zkfence_namespace)).removed == 1
    assert names(zk, zkfence_namespace) == ["a", "b", "d", "strange"]


@pytest.mark.slow
@pytest.mark.parametrize("number", [40, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(600)])])
def test_tidy_does_not_disturb_concurrent_workers(connect: Connect, zkfence_namespace: str, number: int) -> None:
    """Repeatedly removing all idle locks causes no overlapping holders, decreasing tokens or worker errors."""
    holders = Holders()
    stop = threading.Event()

    def work(client: zkfence.Client, seed: int) -> None:
        rng = random.Random(seed)
        while not stop.is_set():
            name = f"job {rng.randrange(number)}"
            with FencedLock(client, name, namespace=zkfence_namespace).acquire(timeout=60) as grant:
                holders.work(grant)

    clients = [connect() for _ in range(4)]
    admin = connect()
    workers = [Background(partial(work, client, seed)) for seed, client in enumerate(clients * 2)]
    removed = 0
    while removed < 2 * number and not any(worker.done for worker in workers):
        removed += tidy(admin, find_idle(admin, 0, namespace=zkfence_namespace)).removed
    stop.set()
    for worker in workers:
        worker.result()
    holders.check()
