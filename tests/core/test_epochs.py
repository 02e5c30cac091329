"""Step-by-step tests of creating a namespace and rolling a lock to the next epoch."""

from types import SimpleNamespace
from typing import Any

import pytest
from kazoo.protocol.states import ZnodeStat

from zkfence import EpochExhausted
from zkfence._core._attempt import Attempt
from zkfence._core._cache import Namespace
from zkfence._core._epochs import find_epoch
from zkfence._core._layout import Layout, dump
from zkfence._core._operations import Batch, Create, Created, Delete, Get, Multi, Node, NoNode, Replies, Seal

NAMESPACE = Namespace(Seal("/z", 0), "id", 0)
SESSION: Any = SimpleNamespace(cache=SimpleNamespace(namespace=lambda path: NAMESPACE))


def stat(czxid: int) -> Any:
    return ZnodeStat(czxid, czxid, 0, 0, 3, 0, 0, 7, 0, 0, czxid)


@pytest.fixture
def attempt() -> Attempt:
    """An attempt whose node in epoch 1 has a sequence number at the ceiling."""
    attempt = Attempt(Layout("/z"), "a", "guid", b"")
    attempt.creating(1)
    attempt.queued(Created("/z/locks/a/1/x-2147483647", stat(5)), 7)
    return attempt


EPOCH = Node(b"1", stat(1))
LOCK = Node(dump(epoch=1), stat(2))


def test_epoch_rollover_deletes_overflowed_node_in_same_transaction(attempt: Attempt) -> None:
    steps = find_epoch(attempt, SESSION, lambda: "id", closed=1)
    next(steps)
    effect = steps.send(Replies(0.0, (EPOCH, LOCK, Node(b"", stat(5)))))
    assert isinstance(effect, Batch)
    (roll,) = effect.operations
    assert isinstance(roll, Multi)
    assert roll.operations[0] == Delete("/z/locks/a/1/x-2147483647")


@pytest.mark.parametrize("own", [NoNode(), Node(b"", stat(6))], ids=["gone", "another one at its path"])
def test_epoch_rollover_is_skipped_if_own_node_was_deleted(attempt: Attempt, own: object) -> None:
    """The namespace may have been recreated, with a new epoch 1 that is still open."""
    steps = find_epoch(attempt, SESSION, lambda: "id", closed=1)
    next(steps)
    with pytest.raises(StopIteration) as ended:
        steps.send(Replies(0.0, (EPOCH, LOCK, own)))
    assert ended.value.value.epoch == 1
    assert attempt.path == ""


def test_no_epoch_is_issued_once_the_version_of_the_epoch_node_matches_any() -> None:
    """ZooKeeper skips the comparison for version -1, so two clients could both issue the next epoch."""
    namespace = Namespace(Seal("/z", 0), "id", 0)  # the shared one remembers the openings of other tests
    session: Any = SimpleNamespace(cache=SimpleNamespace(namespace=lambda path: namespace))
    steps = find_epoch(Attempt(Layout("/z"), "a", "guid", b""), session, lambda: "id")
    next(steps)
    with pytest.raises(EpochExhausted):
        steps.send(Replies(0.0, (Node(b"5", stat(1)._replace(version=-1)), NoNode())))


def test_recreated_namespace_gets_new_id() -> None:
    """Epochs restart in a recreated namespace, so receivers need a new ID to distinguish its tokens."""
    ids = iter(["first", "second"])
    steps = find_epoch(Attempt(Layout("/z"), "a", "guid", b""), SESSION, lambda: next(ids))
    made: list[object] = []
    effect = next(steps)
    while len(made) < 2:
        assert isinstance(effect, Batch)
        (first, *_) = effect.operations
        if isinstance(first, Multi):
            made.append(first.operations[0])
            effect = steps.send(Replies(0.0, (None,)))
        else:  # only the root exists, both before and after the first creation
            found = [Node(b"", stat(1)) if read == Get("/") else NoNode() for read in effect.operations]
            effect = steps.send(Replies(0.0, tuple(found)))
    assert made == [Create("/z", dump(id="first")), Create("/z", dump(id="second"))]
