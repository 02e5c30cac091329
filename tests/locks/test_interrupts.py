"""Tests for `KeyboardInterrupt` at critical points of acquiring and releasing a lock."""

import contextlib
import ctypes
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock, LockTimeout
from zkfence._core._operations import Create, Effect, WaitChanged
from zkfence._locks._lock_base import current_owner
from zkfence._session import _driver
from zkfence._session._holding import Holding
from zkfence._session._kazoo import BatchResponse

from .conftest import Background, Faults, LockQueue, Nodes


def raise_once(function: Callable[..., Any], error: BaseException) -> Callable[..., Any]:
    """Wrap ``function`` so that its first call raises ``error``."""
    raised: list[bool] = []

    def call(*arguments: Any, **options: Any) -> Any:
        if not raised:
            raised.append(True)
            raise error
        return function(*arguments, **options)

    return call


@pytest.mark.parametrize("step", ["getpid", "drop", "run_in_background"])
def test_interrupted_release_still_deletes_node(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    grant = lock.acquire()
    if step == "getpid":
        monkeypatch.setattr("os.getpid", raise_once(os.getpid, KeyboardInterrupt()))
    elif step == "drop":
        monkeypatch.setattr(lock._held, "drop", raise_once(lock._held.drop, KeyboardInterrupt()))
    else:
        monkeypatch.setattr("zkfence._locks._grant.leave_now", raise_once(_driver.leave_now, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        grant.release()
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


def test_interrupt_at_end_of_grant_block_still_releases(lock, nodes, monkeypatch):
    with pytest.raises(KeyboardInterrupt), lock.acquire():
        monkeypatch.setattr(zkfence.Grant, "_loss", raise_once(zkfence.Grant._loss, KeyboardInterrupt()))
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


@pytest.mark.parametrize("step", ["zkfence._locks._lock.current_owner", "zkfence.Grant._loss", "zkfence.Grant.release"])
def test_interrupt_at_end_of_with_block_still_releases(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    with pytest.raises(KeyboardInterrupt), lock:
        monkeypatch.setattr(step, raise_once(current_owner, KeyboardInterrupt()))
    eventually(lambda: nodes.contenders("a") == [], "the node is deleted")


def test_background_thread_start_is_retried_with_next_task(
    lock: FencedLock, zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = threading.Event()
    monkeypatch.setattr(zk.handler, "spawn", raise_once(zk.handler.spawn, RuntimeError("can't start new thread")))
    with pytest.raises(RuntimeError):
        lock._session.run_in_background(lambda: None)
    lock._session.run_in_background(done.set)
    assert done.wait(60)


def test_interrupted_wakeup_does_not_block_later_requests(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock.acquire().release()

    class InterruptedSocket:
        """Wrapper for the wakeup socket whose first `send` raises `KeyboardInterrupt`."""

        def __init__(self, socket: Any) -> None:
            self._socket = socket
            self.send = raise_once(socket.send, KeyboardInterrupt())

        def __getattr__(self, name: str) -> Any:
            return getattr(self._socket, name)

    monkeypatch.setattr(zk._connection, "_write_sock", InterruptedSocket(zk._connection._write_sock))
    with contextlib.suppress(KeyboardInterrupt):  # kazoo 2.11 treats the interrupt as a closed connection
        lock.acquire(timeout=60).release()
    lock.acquire(timeout=60).release()
    eventually(lambda: nodes.contenders("a") == [], "no node is left")


def test_interrupt_after_enqueue_does_not_block_later_requests(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock.acquire().release()

    def queue_without_waking(calls: Sequence[tuple[object, object]]) -> bool:
        if threading.current_thread() is not threading.main_thread():  # only the main thread gets signals
            return zkfence.Client.call_all(zk, calls)
        zk._queue.extend(calls)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(zk, "call_all", queue_without_waking)
        with pytest.raises(KeyboardInterrupt):
            lock.acquire(timeout=60)
    eventually(lambda: nodes.contenders("a") == [], "no node is left")
    lock.acquire(timeout=60).release()


def test_repeated_short_timeouts_raise_lock_timeout(lock: FencedLock, other: FencedLock) -> None:
    with lock:
        for _ in range(3):
            with pytest.raises(LockTimeout):
                other.acquire(timeout=0.01)


def test_request_dropped_by_kazoo_does_not_hang(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """kazoo can drop a request that is queued just as the session expires."""
    lock.acquire().release()
    session, send = lock._session, lock._session.kazoo.send
    lost: list[BatchResponse] = []

    def lose_one(operations: Any, acl: Any, done: Any) -> BatchResponse:
        if lost or not isinstance(operations[0], Create):
            return send(operations, acl, done)
        session.connection += 1
        lost.append(BatchResponse(len(operations), done))
        return lost[0]

    monkeypatch.setattr(session.kazoo, "send", lose_one)
    with lock.acquire(timeout=60) as grant:
        assert lost
        assert nodes.contenders("a") == [grant.path]


@pytest.mark.parametrize("reentrant", [False, True])
def test_interrupt_before_acquire_returns_discards_grant(
    zk: zkfence.Client,
    zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    reentrant: bool,
) -> None:
    """The next `acquire()` neither reports a self-deadlock nor reenters the grant that is being released."""
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=reentrant)
    monkeypatch.setattr("zkfence._locks._lock.Grant", raise_once(zkfence.Grant, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    with lock.acquire(timeout=60) as grant:
        assert grant.token.sequence == 1
    assert not caplog.records


def test_lost_event_is_set_after_interrupted_first_access(
    lock: FencedLock, zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant = lock.acquire()
    monkeypatch.setattr(Holding, "add_loss_listener", raise_once(Holding.add_loss_listener, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        grant.lost.is_set()
    zk.delete(grant.path)
    assert grant.lost.wait(60)


@pytest.mark.parametrize("step", ["keep_alive", "unsubscribe"])
def test_interrupted_waiter_is_unregistered(
    lock: FencedLock, other: FencedLock, faults: Faults, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """A leaked waiter would keep the session's heartbeat running indefinitely."""
    session = lock._session

    def cancel_wait(effect: Effect) -> None:  # a short timeout could expire before the wait begins
        if isinstance(effect, WaitChanged):
            lock.cancel()

    faults.before = cancel_wait
    with other.acquire():
        monkeypatch.setattr(session, step, raise_once(getattr(session, step), KeyboardInterrupt()))
        with pytest.raises(KeyboardInterrupt):
            lock.acquire(timeout=60)
    eventually(lambda: not session.in_use, "the session is idle")


def test_interrupted_release_wakes_waiter_in_same_session(
    queue: LockQueue, lock: FencedLock, zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A waiter in the same session is woken by the release instead of a watch, even if the release fails."""
    holder, waiting = queue.enqueue(lock), queue.enqueue(lock)
    kazoo = lock._session.kazoo
    monkeypatch.setattr(kazoo, "send", raise_once(kazoo.send, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        holder.release()
    waiting.grant.check()
    waiting.release()


@pytest.mark.usefixtures("without_gc")
def test_time_limit_interrupts_waiting_thread(lock: FencedLock, other: FencedLock, nodes: Nodes, monkeypatch) -> None:
    """Dramatiq enforces its time limit by setting an exception in the worker thread."""

    class TimeLimitExceeded(BaseException):
        pass

    is_waiting, wait = threading.Event(), _driver.Driver._wait
    monkeypatch.setattr(_driver.Driver, "_wait", lambda *arguments: (is_waiting.set(), wait(*arguments)))
    with other as grant:
        waiting = Background(lock.acquire)
        eventually(lambda: is_waiting.is_set() and len(nodes.contenders("a")) == 2, "the thread waits for the lock")
        thread, error = ctypes.c_ulong(waiting.thread.ident), ctypes.py_object(TimeLimitExceeded)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(thread, error)
        with pytest.raises(TimeLimitExceeded):
            waiting.result()
        eventually(lambda: nodes.contenders("a") == [grant.path], "the waiter's node is deleted")
