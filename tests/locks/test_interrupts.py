"""Interrupts at the places where they hurt most: Ctrl-C comes between any two steps."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import zkfence
from tests.tools.waiting import eventually
from zkfence import FencedLock, LockTimeout
from zkfence._core._operations import Create
from zkfence._locks._lock_base import current_owner
from zkfence._session import _driver
from zkfence._session._kazoo import Answers

from .conftest import Line, Nodes


def once(function: Callable[..., Any], error: BaseException) -> Callable[..., Any]:
    """Raises ``error`` instead of the first call."""
    raised: list[bool] = []

    def call(*arguments: Any, **options: Any) -> Any:
        if not raised:
            raised.append(True)
            raise error
        return function(*arguments, **options)

    return call


@pytest.mark.parametrize("step", ["getpid", "drop", "run_errand"])
def test_an_interrupted_release_releases_all_the_same(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    grant = lock.acquire()
    if step == "getpid":
        monkeypatch.setattr("os.getpid", once(os.getpid, KeyboardInterrupt()))
    elif step == "drop":
        monkeypatch.setattr(lock._held, "drop", once(lock._held.drop, KeyboardInterrupt()))
    else:
        monkeypatch.setattr("zkfence._locks._grant.leave_now", once(_driver.leave_now, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        grant.release()
    eventually(lambda: nodes.contenders("a") == [], "the node is gone")


@pytest.mark.parametrize("step", ["zkfence._locks._lock.current_owner", "zkfence.Grant._loss", "zkfence.Grant.release"])
def test_a_block_that_is_interrupted_before_its_release_releases_all_the_same(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    with pytest.raises(KeyboardInterrupt), lock:
        monkeypatch.setattr(step, once(current_owner, KeyboardInterrupt()))
    eventually(lambda: nodes.contenders("a") == [], "the node is gone")


def test_a_background_thread_that_could_not_be_started_is_started_with_the_next_errand(
    lock: FencedLock, zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = threading.Event()
    monkeypatch.setattr(zk.handler, "spawn", once(zk.handler.spawn, RuntimeError("can't start new thread")))
    with pytest.raises(RuntimeError):
        lock._session.run_errand(lambda: None)
    lock._session.run_errand(done.set)
    assert done.wait(60)


def test_a_request_whose_wake_up_was_interrupted_does_not_hold_up_the_later_ones(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock.acquire().release()

    class Deaf:
        """The connection's wake-up socket, with a Ctrl-C instead of the first byte."""

        def __init__(self, socket: Any) -> None:
            self._socket = socket
            self.send = once(socket.send, KeyboardInterrupt())

        def __getattr__(self, name: str) -> Any:
            return getattr(self._socket, name)

    monkeypatch.setattr(zk._connection, "_write_sock", Deaf(zk._connection._write_sock))
    with contextlib.suppress(KeyboardInterrupt):  # kazoo 2.11 takes it for a closed connection
        lock.acquire(timeout=60).release()
    lock.acquire(timeout=60).release()
    eventually(lambda: nodes.contenders("a") == [], "nothing stays behind")


def test_an_interrupt_after_the_request_was_queued_does_not_hold_up_the_later_ones(
    lock: FencedLock, zk: zkfence.Client, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock.acquire().release()

    def queue_without_waking(calls: Sequence[tuple[object, object]]) -> bool:
        if threading.current_thread() is not threading.main_thread():  # others hear of no signal
            return zkfence.Client.call_all(zk, calls)
        zk._queue.extend(calls)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(zk, "call_all", queue_without_waking)
        with pytest.raises(KeyboardInterrupt):
            lock.acquire(timeout=60)
    eventually(lambda: nodes.contenders("a") == [], "nothing stays behind")
    lock.acquire(timeout=60).release()


def test_a_deadline_in_the_background_is_no_deadline_of_the_caller(lock: FencedLock, other: FencedLock) -> None:
    with lock:
        for _ in range(3):
            with pytest.raises(LockTimeout):
                other.acquire(timeout=0.01)


def test_a_request_that_kazoo_has_lost_is_not_waited_for_for_ever(
    lock: FencedLock, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was queued in the very moment in which the session ended, say."""
    lock.acquire().release()
    session, send = lock._session, lock._session.kazoo.send
    lost: list[Answers] = []

    def lose_one(operations: Any, acl: Any, done: Any) -> Answers:
        if lost or not isinstance(operations[0], Create):
            return send(operations, acl, done)
        session.connection += 1
        lost.append(Answers(len(operations), done))
        return lost[0]

    monkeypatch.setattr(session.kazoo, "send", lose_one)
    with lock.acquire(timeout=60) as grant:
        assert lost
        assert nodes.contenders("a") == [grant.path]


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_grant_that_was_interrupted_on_its_way_to_the_caller_is_none(
    zk: zkfence.Client,
    zkfence_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    reentrant: bool,
) -> None:
    """The thread that goes on is neither told that it holds the lock, nor given a grant whose node is about to go."""
    lock = FencedLock(zk, "a", namespace=zkfence_namespace, reentrant=reentrant)
    monkeypatch.setattr("zkfence._locks._lock.Grant", once(zkfence.Grant, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    with lock.acquire(timeout=60) as grant:
        assert grant.token.sequence == 1
    assert not caplog.records


@pytest.mark.parametrize("step", ["keep_alive", "unsubscribe"])
def test_whoever_was_interrupted_does_not_wait_for_ever(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    """Its session would never rest again."""
    session = lock._session
    with other.acquire():
        monkeypatch.setattr(session, step, once(getattr(session, step), KeyboardInterrupt()))
        with pytest.raises(KeyboardInterrupt):
            lock.acquire(timeout=0.1)
    eventually(lambda: not session.in_use, "nobody holds or waits")


def test_whoever_waits_is_told_of_a_release_that_ends_without_an_answer(
    line: Line, lock: FencedLock, zk: zkfence.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is not told by the watch, so the release has to, whatever becomes of it."""
    holder, waiting = line.stand(lock), line.stand(lock)
    kazoo = lock._session.kazoo
    monkeypatch.setattr(kazoo, "send", once(kazoo.send, KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        holder.release()
    waiting.grant.check()
    waiting.release()
