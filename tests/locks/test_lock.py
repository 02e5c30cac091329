"""Tests for `FencedLock` on a real server: acquisition, waiting, timeouts and cleanup."""

import itertools
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from kazoo.security import make_acl, make_digest_acl

import zkfence
from tests.tools.holders import Holders
from tests.tools.waiting import eventually
from zkfence import FencedLock, FencedReadLock, FencedSemaphore, InvalidName, LockTimeout, NotConnected, aio
from zkfence._core._operations import Batch, Check, Multi, WaitChanged

from .conftest import Background, Faults, Nodes, watched_by

RunInBackground = Callable[[Callable[[], Any]], Background]


def test_acquire_and_release(lock: FencedLock, other: FencedLock) -> None:
    with lock as grant:
        assert grant.token.dotted == "1.0"
        assert other.try_acquire() is None
    with other.acquire(timeout=60) as grant:
        assert grant.token.dotted == "1.2"


def test_constructor_performs_no_io() -> None:
    client = zkfence.Client("127.0.0.1:1")
    assert FencedLock(client, "a").name == "a"


def test_mutual_exclusion_with_increasing_tokens(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str
) -> None:
    holders = Holders()

    def contend(client: zkfence.Client) -> None:
        lock = FencedLock(client, "a", namespace=zkfence_namespace)
        for _ in range(15):
            with lock as grant:
                holders.work(grant)

    threads = [threading.Thread(target=contend, args=(client,)) for client in (connect(), connect()) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    holders.check()
    assert len(holders.tokens) == 8 * 15


def test_waiters_are_served_in_fifo_order(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    served: list[int] = []
    grant = lock.acquire()
    waiting = []
    for number in range(6):

        def wait(number: int = number) -> None:
            with (lock, other)[number % 2].acquire(timeout=60):
                served.append(number)

        waiting.append(in_background(wait))
        eventually(lambda number=number: len(nodes.contenders("a")) == number + 2, "the waiter is queued")
    grant.release()
    for each in waiting:
        each.result()
    assert served == [0, 1, 2, 3, 4, 5]


def test_timeout_raises_and_leaves_no_node(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    with lock as grant:
        started = time.monotonic()
        with pytest.raises(LockTimeout) as caught:
            other.acquire(timeout=0.3)
        assert time.monotonic() - started >= 0.3
        assert (caught.value.lock_name, caught.value.timeout) == ("a", 0.3)
        eventually(lambda: nodes.contenders("a") == [grant.path], "only the holder's node is left")


@pytest.mark.slow
def test_repeated_timeouts_leak_nothing(
    lock: FencedLock, other: FencedLock, other_zk: zkfence.Client, nodes: Nodes
) -> None:
    def watches() -> int:
        return len(watched_by(other_zk))

    with lock as grant:
        with pytest.raises(LockTimeout):
            other.acquire(timeout=0.05)
        threads, listeners = threading.active_count(), len(other_zk.state_listeners)
        for _ in range(100):
            with pytest.raises(LockTimeout):
                other.acquire(timeout=0.05)
        eventually(lambda: nodes.contenders("a") == [grant.path], "only the holder's node is left")
        eventually(lambda: watches() <= 1, "at most the holder's node is watched")
        eventually(lambda: threading.active_count() <= threads, "no more threads")
        assert len(other_zk.state_listeners) == listeners
        assert not other._held.any


def test_predecessor_timeout_does_not_grant_lock(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    with lock:
        second = in_background(lambda: other.acquire(timeout=4.0))
        eventually(lambda: len(nodes.contenders("a")) == 2, "the second is queued")
        third = in_background(lambda: other.acquire(timeout=60))
        eventually(lambda: len(nodes.contenders("a")) == 3, "the third is queued")
        with pytest.raises(LockTimeout):
            second.result()
        eventually(lambda: len(nodes.contenders("a")) == 2, "the second has left")
        assert not third.done
    third.result().release()


def test_waiter_watches_own_node_and_two_predecessors(lock, other, other_zk, nodes, queue):
    """A release wakes only two waiters, regardless of the queue length."""
    acquirers = [queue.enqueue(each) for each in (lock, lock, lock, other)]
    eventually(lambda: watched_by(other_zk) == set(nodes.contenders("a")[1:]), "the first node is not watched")
    for acquirer in acquirers:
        acquirer.release()


@pytest.mark.slow
def test_session_is_confirmed_by_write_after_long_wait(
    lock: FencedLock, other: FencedLock, nodes: Nodes, faults: Faults, in_background: RunInBackground,
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    """A read is not enough, because a partitioned server still serves reads after the session has expired."""
    grant = lock.acquire()
    waiting = in_background(lambda: other.acquire(timeout=100))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
    eventually(lambda: isinstance(faults.effects[-1], WaitChanged), "the waiter is blocked")
    now = other._session.now
    monkeypatch.setattr(other._session, "now", lambda: now() + other._session.session_timeout * 0.8)
    grant.release()
    waiting.result().release()
    last = [effect for effect in faults.effects if isinstance(effect, Batch)][-1]
    assert isinstance(last.operations[0], Multi)
    assert isinstance(last.operations[0].operations[0], Check)


def test_release_is_idempotent(lock: FencedLock, other: FencedLock, nodes: Nodes) -> None:
    grant = lock.acquire()
    grant.release()
    with other:
        grant.release()
        assert len(nodes.contenders("a")) == 1


def test_exit_of_lost_grant_does_not_release_new_holder(
    lock: FencedLock, other_zk: zkfence.Client, in_background: RunInBackground
) -> None:
    with lock as lost:
        other_zk.delete(lost.path)
        assert lost.lost.wait(60)
        entered: zkfence.Grant = in_background(lock.__enter__).result()
    entered.check()
    entered.release()


SPECIAL_NAMES = ["a/b", "a//b", "..", ".", "é", "e\u0301", "🔒", "\0", "a\nb", "zookeeper", "x" * 255, "A", "a", " "]


def test_distinct_names_are_distinct_locks(zk: zkfence.Client, zkfence_namespace: str) -> None:
    grants = [FencedLock(zk, name, namespace=zkfence_namespace).try_acquire() for name in SPECIAL_NAMES]
    assert all(grant is not None for grant in grants)
    assert len({grant.path for grant in grants if grant}) == len(SPECIAL_NAMES)
    for grant in grants:
        assert grant is not None
        grant.release()


@pytest.mark.parametrize(
    "namespace", ["", "zkfence", "/", "/a/", "//a", "/a/../b", "/.", "/a\0", "/a\n", "/\ud800", "/📦", 7]
)
def test_invalid_namespace_is_rejected(zk: zkfence.Client, namespace: str) -> None:
    with pytest.raises(InvalidName):
        FencedLock(zk, "a", namespace=namespace)


@pytest.mark.parametrize("name", ["", "x" * 256, None])
def test_invalid_lock_name_is_rejected(zk: zkfence.Client, name: Any) -> None:
    with pytest.raises(InvalidName):
        FencedLock(zk, name)


@pytest.mark.parametrize("client", ["127.0.0.1:2181", None])
def test_invalid_client_is_rejected(client: Any) -> None:
    with pytest.raises(TypeError, match="connect"):
        FencedLock(client, "a")


@pytest.mark.parametrize("kind", [FencedLock, FencedReadLock, FencedSemaphore, aio.FencedLock])
def test_unknown_argument_error_suggests_correction(zk: zkfence.Client, kind: Any) -> None:
    with pytest.raises(TypeError, match=rf"^{kind.__name__}\(\) has no argument namspace=: did you mean namespace=\?$"):
        kind(zk, "a", namspace="/b")
    with pytest.raises(TypeError, match=r"has no argument sleep=: valid arguments are acl, .*, name, namespace, "):
        kind(zk, "a", sleep=30)
    with pytest.raises(TypeError, match=r"timeout=: pass the timeout to lock.acquire\(timeout=5\)$"):
        kind(zk, "a", timeout=5)


def test_invalid_options_are_rejected(zk: zkfence.Client, lock: FencedLock) -> None:
    with pytest.raises(TypeError, match=r"^FencedSemaphore\(\) missing .* 'permits'"):
        FencedSemaphore(zk, "a")  # type: ignore[call-arg]
    with pytest.raises(ValueError, match="timeout"):
        lock.acquire(timeout="soon")
    with pytest.raises(ValueError, match="info is too long"):
        FencedLock(zk, "a", info="x" * 1024)
    with pytest.raises(ValueError, match="timeout"):
        lock.acquire(timeout=-1)
    with pytest.raises(ValueError, match="timeout"):
        lock.acquire(timeout=float("nan"))


def test_invalid_acl_is_rejected(zk: zkfence.Client) -> None:
    """A malformed ACL would break a plain kazoo client's connection, and an empty one would be treated as open."""
    one = make_acl("world", "anyone", all=True)
    for bad in (one, "world:anyone:cdrwa", [("world", "anyone")], [one, None], 31):
        with pytest.raises(TypeError, match="acl must be a list"):
            FencedLock(zk, "a", acl=bad)  # type: ignore[arg-type]
    for empty in ([], ()):
        with pytest.raises(ValueError, match="empty list"):
            FencedLock(zk, "a", acl=empty)


@pytest.mark.parametrize("timeout", [0, 1e10, float("inf")])
def test_free_lock_is_acquired_with_any_timeout(lock: FencedLock, timeout: float) -> None:
    lock.acquire(timeout=timeout).release()


def test_zero_timeout_does_not_wait(lock: FencedLock, other: FencedLock) -> None:
    with lock, pytest.raises(LockTimeout):
        other.acquire(timeout=0)


def test_acquire_fails_fast_if_client_is_not_started(zkfence_namespace: str) -> None:
    lock = FencedLock(zkfence.Client("127.0.0.1:1"), "a", namespace=zkfence_namespace)
    started = time.monotonic()
    with pytest.raises(NotConnected, match="start"):
        lock.acquire(timeout=2)
    assert time.monotonic() - started < 2


def test_acquire_fails_after_stop_and_works_after_restart(
    connect: Callable[..., zkfence.Client], zkfence_namespace: str
) -> None:
    client = connect()
    lock = FencedLock(client, "a", namespace=zkfence_namespace)
    grant = lock.acquire()
    client.stop()
    assert grant.lost.wait(60)
    grant.release()
    with pytest.raises(NotConnected, match="start"):
        lock.acquire(timeout=2)
    client.start()
    with lock.acquire(timeout=60) as again:
        assert again.token > grant.token


def test_stopping_client_aborts_wait(
    lock: FencedLock, connect: Callable[..., zkfence.Client], zkfence_namespace: str, nodes: Nodes,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    client = connect()
    with lock as grant:
        waiting = in_background(lambda: FencedLock(client, "a", namespace=zkfence_namespace).acquire())
        eventually(lambda: len(nodes.contenders("a")) == 2, "the waiter is queued")
        client.stop()
        with pytest.raises(NotConnected):
            waiting.result()
        eventually(lambda: nodes.contenders("a") == [grant.path], "no node is left")


class Interrupt(BaseException):
    pass


@pytest.mark.parametrize("after_sending", [False, True], ids=["before sending", "after sending"])
@pytest.mark.parametrize("held", [False, True], ids=["free", "held"])
def test_interrupt_at_any_point_leaves_no_node(
    lock: FencedLock, other: FencedLock, nodes: Nodes, faults: Faults, held: bool, after_sending: bool,
    in_background: RunInBackground,
) -> None:  # fmt: skip
    other.acquire().release()
    faults.error, faults.after_sending = Interrupt(), after_sending
    interrupted = 0
    for point in itertools.count():
        faults.raise_at = None
        grant = other.acquire() if held else None
        faults.effects.clear()
        faults.raise_at = point
        waiting = in_background(lambda: lock.acquire(timeout=60))
        if held:
            # Waiting for the holder is one of the interruption points.
            eventually(
                lambda waiting=waiting: waiting.done or len(nodes.contenders("a")) == 2,
                "the waiter is queued or interrupted",
            )
            eventually(
                lambda waiting=waiting: waiting.done or type(faults.effects[-1]).__name__ == "WaitChanged",
                "the waiter is blocked or interrupted",
            )
            assert grant is not None
            grant.release()
        try:
            waiting.result().release()
        except Interrupt:
            interrupted += 1
        eventually(lambda: nodes.contenders("a") == [], f"no node is left after interrupt {point}")
        if len(faults.effects) <= point:
            break
    assert interrupted >= (4 if held else 2)


def test_read_only_acl_raises_and_creates_nothing(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.create(zkfence_namespace, b"", acl=[make_acl("world", "anyone", read=True)])
    with pytest.raises(zkfence.AccessDenied, match="ACL"):
        FencedLock(zk, "a", namespace=zkfence_namespace).acquire(timeout=60)
    assert zk.get_children(zkfence_namespace) == []


def test_client_without_read_permission_leaves_no_node(
    lock: FencedLock, other: FencedLock, zk: zkfence.Client, nodes: Nodes
) -> None:
    with lock as grant:
        counter = grant.path.rpartition("/")[0]
    zk.set_acls(counter, [make_acl("world", "anyone", create=True, delete=True, admin=True)])
    with pytest.raises(zkfence.AccessDenied):
        other.acquire(timeout=60)
    zk.set_acls(counter, [make_acl("world", "anyone", all=True)])
    eventually(lambda: nodes.contenders("a") == [], "no node is left")


def test_acl_is_applied_to_all_created_nodes(zk: zkfence.Client, zkfence_namespace: str) -> None:
    zk.add_auth("digest", "user:secret")
    acl = [make_digest_acl("user", "secret", all=True)]
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, acl=acl)
    with lock as grant:
        made = [zkfence_namespace, f"{zkfence_namespace}/epoch", f"{zkfence_namespace}/locks"]
        made += [grant.path, grant.path.rpartition("/")[0], f"{zkfence_namespace}/locks/a"]
        for path in made:
            assert zk.get_acls(path)[0] == acl, path
