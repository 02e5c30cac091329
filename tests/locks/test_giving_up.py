"""Giving up at a deadline: the error says who has the lock, or that ZooKeeper does not answer."""

from __future__ import annotations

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
def test_who_gives_up_is_told_who_has_the_lock(
    zk: zkfence.Client, other_zk: zkfence.Client, zkfence_namespace: str, kind: Callable[..., Any]
) -> None:
    def give_up() -> LockTimeout:
        with pytest.raises(LockTimeout) as caught:
            kind(zk, "a", namespace=zkfence_namespace).acquire(timeout=0.1)
        return caught.value

    holds = FencedLock if kind is FencedReadLock else kind
    with holds(other_zk, "a", namespace=zkfence_namespace, info="nightly run") as grant:
        told: list[LockTimeout] = []
        eventually(lambda: told.append(give_up()) or told[-1].holder, "the answer comes before the deadline")
        error = told[-1]
    assert error.holder is not None
    assert (error.holder.holder, error.holder.token) == (grant.holder, grant.token)
    who = f"held by process {os.getpid()} on {socket.gethostname()} (nightly run), token {grant.token.dotted}"
    assert who in str(error)
    assert not isinstance(error, NoAnswer)


def refuse(*_: object) -> None:
    raise AccessDenied("no right to read")


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (
            _holder_lookup.HolderLookup,
            "pause",
            lambda _, remaining: remaining,
        ),  # as if it never stood in line, in a crowd
        (_holder_lookup, "find_holder", refuse),
    ],
    ids=["late", "without rights"],
)
def test_who_cannot_ask_is_not_told_of_an_outage(
    lock: FencedLock, other: FencedLock, monkeypatch: pytest.MonkeyPatch, owner: object, name: str, value: object
) -> None:
    monkeypatch.setattr(owner, name, value)
    monkeypatch.setattr(_holder_lookup, "_SILENCE", 0.0)

    def is_told_of_none() -> bool:  # on a busy machine a tenth of a second is too short for an answer
        with pytest.raises(LockTimeout) as caught:
            other.acquire(timeout=0.1)
        return not isinstance(caught.value, NoAnswer)

    with lock:
        eventually(is_told_of_none, "ZooKeeper has answered within the timeout")


def test_a_lock_that_becomes_free_after_the_question_is_still_got(
    lock: FencedLock, other: FencedLock, in_background: Callable[[Callable[[], Any]], Background],
    monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    asked: list[str] = []
    find_holder = _holder_lookup.find_holder
    monkeypatch.setattr(_holder_lookup, "_BEFORE", 60.0)
    monkeypatch.setattr(_holder_lookup, "find_holder", lambda *lock: asked.append(lock[1]) or find_holder(*lock))
    with lock:
        waiting = in_background(lambda: other.acquire(timeout=60))
        eventually(lambda: asked, "the other one has asked")
    waiting.result().release()
    assert asked == ["a"]
