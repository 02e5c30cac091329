"""Tests for timeout errors, which identify the holder or report that ZooKeeper did not respond."""

import os
import socket
from collections.abc import Callable
from typing import Any

import pytest

import zkfence
from tests.tools.waiting import eventually
from zkfence import AccessDenied, FencedLock, FencedReadLock, FencedSemaphore, LockTimeout, NoAnswer
from zkfence._session import _holder_lookup

from .conftest import Background

KINDS: list[Callable[..., Any]] = [
    FencedLock,
    FencedReadLock,
    lambda zk, name, **options: FencedSemaphore(zk, name, permits=1, **options),
]


@pytest.mark.parametrize("kind", KINDS)
def test_timeout_error_identifies_holder(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, kind: Callable[..., Any]
) -> None:
    def give_up() -> LockTimeout:
        with pytest.raises(LockTimeout) as caught:
            kind(zk, "a", namespace=zkfence_namespace).acquire(timeout=0.1)
        return caught.value

    holds = FencedLock if kind is FencedReadLock else kind
    with holds(other_zk, "a", namespace=zkfence_namespace, info="nightly run") as grant:
        errors: list[LockTimeout] = []
        eventually(lambda: errors.append(give_up()) or errors[-1].holder, "the holder lookup finishes in time")
        error = errors[-1]
    assert error.holder is not None
    assert (error.holder.holder, error.holder.token) == (grant.holder, grant.token)
    who = f"held by process {os.getpid()} on {socket.gethostname()} (nightly run), token {grant.token.dotted}"
    assert who in str(error)
    assert not isinstance(error, NoAnswer)


@pytest.mark.parametrize("kind", KINDS)
def test_timeout_on_free_lock_after_pause_does_not_name_caller_as_holder(
    zk: zkfence.Client, zkfence_namespace: str, kind: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = kind(zk, "a", namespace=zkfence_namespace)
    monkeypatch.setattr(lock._session, "remaining", lambda: 1.0)  # the lease that is left after a long pause

    def explains_the_wait() -> bool:  # retried, as the holder lookup can take over 0.2 s under load
        eventually(lambda: not lock.contenders(), "the previous attempt has left the queue")
        with pytest.raises(LockTimeout) as caught:
            lock.acquire(timeout=0.2)
        assert caught.value.holder is None
        return "was free, but ZooKeeper did not confirm this client's session" in str(caught.value)

    eventually(explains_the_wait, "the holder lookup finishes in time")


def deny(*_: object) -> None:
    raise AccessDenied("no right to read")


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (_holder_lookup.HolderLookup, "max_wait", lambda _, remaining: remaining),  # time out before the lookup starts
        (_holder_lookup, "find_holder", deny),
    ],
    ids=["late", "without rights"],
)
def test_failed_holder_lookup_is_not_reported_as_outage(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object
) -> None:
    monkeypatch.setattr(owner, name, value)
    monkeypatch.setattr(_holder_lookup, "_RESPONSE_TIMEOUT", 0.0)

    def reports_plain_timeout() -> bool:  # retried, as a response can take over 0.1 s under load
        with pytest.raises(LockTimeout) as caught:
            other.acquire(timeout=0.1)
        return not isinstance(caught.value, NoAnswer)

    with lock:
        eventually(reports_plain_timeout, "ZooKeeper responds within the timeout")


def test_lock_is_acquired_if_released_after_holder_lookup(
    lock: FencedLock, other: FencedLock, in_background: Callable[[Callable[[], Any]], Background],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    lookups: list[str] = []
    find_holder = _holder_lookup.find_holder
    monkeypatch.setattr(_holder_lookup, "_LEAD_TIME", 60.0)
    monkeypatch.setattr(_holder_lookup, "find_holder", lambda *lock: lookups.append(lock[1]) or find_holder(*lock))
    with lock:
        waiting = in_background(lambda: other.acquire(timeout=60))
        eventually(lambda: lookups, "the holder lookup has started")
    waiting.result().release()
    assert lookups == ["a"]
