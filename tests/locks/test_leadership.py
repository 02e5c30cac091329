"""Tests for `Leadership`: one leader at a time, and failover when its term ends."""

import signal
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest
from kazoo.client import KazooClient

import zkfence
from tests.tools.waiting import TIMEOUT, eventually
from zkfence import FencedLock, Leadership, LockLost, NotConnected, Token
from zkfence.testing import LocalEnsemble
from zkfence_receivers import MemoryReceiver, StaleToken

from .conftest import Background, Nodes

WORKER = """
import sys, zkfence
hosts, namespace, session_timeout = sys.argv[1:]
with zkfence.exit_on_signals(), zkfence.connect(hosts, session_timeout=float(session_timeout)) as zk:
    for term in zkfence.Leadership(zkfence.FencedLock(zk, "a", namespace=namespace)):
        with term:
            print("leads", flush=True)
            while term.lasts(1.0):
                pass
"""

RunInBackground = Callable[[Callable[[], Any]], Background]


def test_standby_takes_over_after_stop(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    first, second = Leadership(lock), Leadership(other)
    tokens: list[Token] = []

    def lead(leadership: Leadership) -> None:
        for term in leadership:
            with term as grant:
                tokens.append(grant.token)
                assert not term.lasts(TIMEOUT)

    leading = in_background(lambda: lead(first))
    eventually(lambda: len(tokens) == 1, "the first instance leads")
    standing_by = in_background(lambda: lead(second))
    eventually(lambda: len(nodes.contenders("a")) == 2, "the second instance is queued")
    first.stop()
    leading.result()
    eventually(lambda: len(tokens) == 2, "the second instance leads")
    assert tokens == sorted(tokens)
    second.stop()
    standing_by.result()
    eventually(lambda: nodes.contenders("a") == [], "both nodes are deleted")


def test_stop_ends_standby_wait(
    lock: FencedLock, other: FencedLock, nodes: Nodes, in_background: RunInBackground
) -> None:
    leadership = Leadership(other)
    with lock as grant:
        standing_by = in_background(lambda: list(leadership))
        eventually(lambda: len(nodes.contenders("a")) == 2, "the standby is queued")
        leadership.stop()
        assert standing_by.result() == []
        eventually(lambda: nodes.contenders("a") == [grant.path], "the standby's node is deleted")
    assert list(leadership) == []


def test_new_term_starts_after_session_loss(
    lock: FencedLock, zk: KazooClient, end_session: Callable[[KazooClient], None]
) -> None:
    store = MemoryReceiver()
    tokens = []
    for term in Leadership(lock):
        with term as grant:
            report = store.claim("report-7", grant)
            tokens.append(grant.token)
            if len(tokens) == 3:
                break
            end_session(zk)
            assert not term.lasts(TIMEOUT)
            report.write(b"late")  # raises LockLost, which ends only the current term
    assert all(before < after for before, after in pairwise(tokens))
    assert lock.holder() is None


def test_application_error_propagates_and_releases_lock(lock: FencedLock, other: FencedLock) -> None:
    def lead(error: Exception) -> None:
        for term in Leadership(lock):
            with term:
                raise error

    for error in (ZeroDivisionError(), LockLost("another lock", "it is not this one")):
        with pytest.raises(type(error)):
            lead(error)
        assert other.holder() is None
    for _ in Leadership(lock):  # without entering `with term`
        break
    assert other.holder() is None


@pytest.mark.parametrize("expected", [StaleToken, LockLost])
def test_leadership_propagates_errors_from_lock_in_other_namespace(zk, lock, zkfence_namespace, expected):
    unencoded_pointer, store = FencedLock(zk, "a", namespace=f"{zkfence_namespace}-other"), MemoryReceiver()

    def lead():
        leadership = Leadership(lock)
        for term in leadership:
            leadership.stop()
            with term as leader, unencoded_pointer as grant:
                assert grant.token == leader.token
                if expected is LockLost:
                    zk.delete(grant.path)
                    assert grant.lost.wait(TIMEOUT)
                    grant.check()
                late = store.claim("r", grant.delegate())
                grant.release()
                with unencoded_pointer as successor:
                    store.claim("r", successor)
                late.write(b"late")

    with pytest.raises(expected):
        lead()


def test_permanent_error_ends_iteration(lock: FencedLock, zk: zkfence.Client) -> None:
    terms = iter(Leadership(lock))
    with next(terms):
        zk.stop()
    with pytest.raises(NotConnected, match="closed"):
        next(terms)


def test_term_ends_near_deadline_and_does_not_resume(lock: FencedLock, monkeypatch: pytest.MonkeyPatch) -> None:
    left = 10.0
    monkeypatch.setattr(zkfence.Grant, "remaining", lambda grant: left)
    for term in Leadership(lock):
        lasted = []
        for left in (10.0, 3.5, 3.1, 10.0):  # noqa: B007  # read by the patched `remaining`
            lasted.append(term.lasts())
        assert lasted == [True, True, False, False]
        break


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signum", "session_timeout", "status"), [(signal.SIGKILL, 4, -signal.SIGKILL), (signal.SIGTERM, 60, 143)]
)
def test_standby_takes_over_from_terminated_process(
    other: FencedLock, zkfence_ensemble: LocalEnsemble, zkfence_namespace: str, signum: int, session_timeout: int,
    status: int,
) -> None:  # fmt: skip
    command = [sys.executable, "-c", WORKER, zkfence_ensemble.hosts, zkfence_namespace, str(session_timeout)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "leads\n"
        worker.send_signal(signum)
        assert worker.wait(TIMEOUT) == status
    if signum == signal.SIGTERM:
        assert other.holder() is None
    for term in Leadership(other):
        assert term.lasts()
        break


def test_async_lock_is_rejected(zk: zkfence.Client) -> None:
    with pytest.raises(TypeError, match=r"FencedLock or FencedSemaphore of zkfence,"):
        Leadership(zkfence.aio.FencedLock(zk, "a"))  # type: ignore[arg-type]
