"""Tests for the requests that `leave_all` sends and its handling of the responses."""

from typing import NamedTuple

import pytest

from zkfence._core._attempt import Attempt, AttemptState
from zkfence._core._layout import Layout
from zkfence._core._operations import (
    Batch,
    Children,
    ConnectionLost,
    Delete,
    Exists,
    Get,
    Listing,
    Multi,
    Node,
    NoNode,
    Replies,
    SessionLost,
    SetData,
    Sync,
)
from zkfence._core._release import leave_all

COUNTER = "/zkfence/locks/a/1"


class Stat(NamedTuple):
    czxid: int
    ephemeralOwner: int = 7  # noqa: N815
    version: int = 0
    numChildren: int = 0  # noqa: N815
    pzxid: int = 0


class SessionView:
    session_id: int | None = 7
    connection = 1
    session_timeout = 10.0

    def is_awaited(self, path: str) -> bool:
        return False

    def is_unbroken(self, seal):
        return True

    def remaining(self) -> float:
        return 10.0


def attempt(number: int, *, watched: bool = True) -> Attempt:
    return Attempt(
        Layout("/zkfence"), "a", f"guid-{number}", b"{}", state=AttemptState.QUEUED, epoch=1, path=path(number),
        czxid=number, session_id=7, connection=SessionView.connection if watched else None,
    )  # fmt: skip


def path(number: int) -> str:
    return f"{COUNTER}/x-{number:010d}"


def replies(*results: object) -> Replies:
    return Replies(0.0, results)


def test_watched_nodes_are_deleted_in_one_batch() -> None:
    attempts = [attempt(number) for number in range(100)]
    attempts[3].watermark = 3
    steps = leave_all(attempts, SessionView())
    batch = next(steps)
    assert isinstance(batch, Batch)
    assert batch.operations[:3] == tuple(Delete(path(number)) for number in range(3))
    assert batch.operations[3] == Multi((Delete(path(3)), SetData(COUNTER, b'{"v":1,"gone":3,"by":3}')))
    assert len(batch.operations) == 100
    with pytest.raises(StopIteration):
        steps.send(replies(*[None] * 50, *[NoNode()] * 50))
    assert all(each.is_cleaned_up for each in attempts)


def test_unconfirmed_deletion_is_retried() -> None:
    attempts = [attempt(0), attempt(1)]
    steps = leave_all(attempts, SessionView())
    next(steps)
    assert steps.send(replies(None, ConnectionLost())) == Batch((Delete(path(1)),))
    assert steps.send(replies(ConnectionLost())) == Batch((Exists(path(1)),))
    with pytest.raises(StopIteration):
        steps.send(replies(NoNode()))
    assert all(each.is_cleaned_up for each in attempts)


def test_unwatched_node_is_checked_before_deletion() -> None:
    """In a recreated namespace, the node at that path may belong to another client."""
    attempts = [attempt(number, watched=False) for number in range(3)]
    steps = leave_all(attempts, SessionView())
    assert next(steps) == Batch(tuple(Exists(path(number)) for number in range(3)))
    stats = replies(Stat(czxid=0), Stat(czxid=99), NoNode())
    assert steps.send(stats) == Batch((Delete(path(0)),))
    with pytest.raises(StopIteration):
        steps.send(replies(None))
    assert all(each.is_cleaned_up for each in attempts)


def test_nodes_of_unconfirmed_creates_are_found_with_one_child_list() -> None:
    attempts = [attempt(number) for number in range(3)]
    for each in attempts[1:]:
        each.creating(1)
    steps = leave_all(attempts, SessionView())
    assert next(steps) == Batch((Sync(COUNTER), Children(COUNTER)))
    names = [path(number).rpartition("/")[2] for number in (1, 4, 5)]
    assert steps.send(replies(None, Listing(names, Stat(1)))) == Batch(tuple(Get(path(each)) for each in (1, 4, 5)))
    nodes = [
        Node(b'{"guid":"guid-1"}', Stat(1)),
        # This node belongs to an earlier session and is deleted when that session expires.
        Node(b'{"guid":"guid-2"}', Stat(4, ephemeralOwner=6)),
        Node(b'{"guid":"somebody"}', Stat(5)),
    ]
    assert steps.send(replies(*nodes)) == Batch((Delete(path(0)), Delete(path(1))))
    with pytest.raises(StopIteration):
        steps.send(replies(None, None))
    assert all(each.state is AttemptState.IDLE for each in attempts)


def test_session_loss_aborts_release() -> None:
    steps = leave_all([attempt(0)], SessionView())
    next(steps)
    with pytest.raises(SessionLost):
        steps.send(replies(SessionLost()))
