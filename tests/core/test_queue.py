"""Tests for when a waiter may take over a lock by handoff and when it must reread the queue."""

from typing import Any

import pytest

from zkfence._core._attempt import Attempt, AttemptState
from zkfence._core._cache import CachedLock, Namespace
from zkfence._core._layout import Layout
from zkfence._core._operations import Batch, Children, Deleted, Listing, Node, PastHolder, Seal, WaitChanged
from zkfence._core._queue import Queue, StartOver

from .test_release import COUNTER, SessionView, Stat, path, replies

HOLDER = PastHolder(path(0), 5, "id")
SEAL = Seal("/zkfence", 0)


def waiting(owner=8) -> Any:
    """Return the generator of contender 1, suspended while it waits for contender 0."""
    attempt = Attempt(
        Layout("/zkfence"), "a", "guid", b"{}", state=AttemptState.QUEUED, epoch=1, path=path(1), czxid=6, session_id=7,
        connection=SessionView.connection,
    )  # fmt: skip
    cached = CachedLock(Namespace(SEAL, "id", 0), 1, older_epochs_empty=True)
    steps = Queue(attempt, SessionView(), cached, 1, wait=True, ceiling=9).run(Node(b"", Stat(3, numChildren=2)))
    next(steps)
    assert steps.send(replies(Node(b'{"handoff":1}', Stat(5, owner)))) == WaitChanged()
    return steps


def test_waiter_rereads_queue_on_deletion_event_from_same_session():
    assert isinstance(waiting(SessionView.session_id).send({Deleted(path(0), SEAL), path(0)}), Batch)


@pytest.mark.parametrize("departure", [HOLDER, Deleted(path(0), SEAL)])
def test_waiter_acquires_without_read_after_holder_releases(departure) -> None:
    with pytest.raises(StopIteration) as end:
        waiting().send({departure, path(0)})
    assert end.value.value.token.sequence == 1


@pytest.mark.parametrize(
    "fired",
    [
        {path(0)},  # the predecessor may have left without holding the lock
        {HOLDER._replace(czxid=4), path(0)},  # an older node at the same path, before the lock was recreated
        {HOLDER._replace(namespace_id="other"), path(0)},
        {HOLDER, path(0), path(1)},  # the waiter's own node was also deleted
        {Deleted(path(0), Seal("/zkfence", 0)), path(0)},  # a late event from an earlier namespace
        {Deleted(path(0), SEAL), path(0), path(1)},
        {""},  # the connection state changed
    ],
)
def test_waiter_rereads_queue_if_events_do_not_confirm_handoff(fired: set[str | PastHolder]) -> None:
    assert isinstance(waiting().send(fired), Batch)


def test_waiter_requeues_if_its_node_is_missing_from_child_list() -> None:
    """The waiter's node is deleted after it wakes up. That node is already watched, so only the children are listed."""
    steps = waiting()
    assert steps.send({path(0)}) == Batch((Children(COUNTER, shared=True),))
    with pytest.raises(StartOver):
        steps.send(replies(Listing([path(2).rpartition("/")[2]], Stat(3, numChildren=1))))
