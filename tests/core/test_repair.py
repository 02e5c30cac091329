"""The repair's loops end if the leader keeps rejecting what the client's own server suggests."""

from itertools import count

import pytest
from kazoo.protocol.states import ZnodeStat

from zkfence._core._layout import Layout, dump
from zkfence._core._operations import (
    BadVersion,
    Batch,
    Children,
    ConnectionLost,
    Listing,
    Multi,
    Node,
    NodeExists,
    NoNode,
    NotEmpty,
    Replies,
)
from zkfence._core._repair import RaiseStatus, raise_cutoff, raise_lock
from zkfence._errors import RepairRefused

LOCK = "/z/locks/a"
NODES = {"/": b"", "/z": dump(id="id"), "/z/epoch": b"1", "/z/locks": b"", LOCK: dump(epoch=1), f"{LOCK}/1": b""}


def drive(steps, transact, nodes=NODES, last_change=lambda: 1):
    def respond(operation):
        if isinstance(operation, Multi):
            return transact()
        if operation.path not in nodes:
            return NoNode()
        stat = ZnodeStat(1, 1, 0, 0, 0, 0, 0, 0, 0, 0, last_change())
        if isinstance(operation, Children):
            return Listing(["1"] if operation.path == LOCK else [], stat)
        return Node(nodes[operation.path], stat)

    reply = None
    for _ in range(1000):
        try:
            effect = steps.send(reply)
        except StopIteration as stop:
            return stop.value
        reply = Replies(0.0, tuple(map(respond, effect.operations))) if isinstance(effect, Batch) else None
    pytest.fail("the steps do not end")


@pytest.mark.parametrize("failure", [NotEmpty, NoNode, ConnectionLost])
@pytest.mark.parametrize("is_changing", [False, True])
def test_raising_a_lock_gives_up(failure, is_changing):
    with pytest.raises(RepairRefused, match="servers may disagree"):
        drive(raise_lock(LOCK, 5), failure, last_change=count().__next__ if is_changing else lambda: 1)


def test_raising_a_lock_outlasts_contenders_that_come_and_go():
    outcomes = iter([NotEmpty()] * 30 + [()])
    assert drive(raise_lock(LOCK, 5), outcomes.__next__, last_change=count().__next__).status is RaiseStatus.RAISED


@pytest.mark.parametrize(("failure", "nodes"), [(BadVersion, NODES), (NodeExists, {"/": b""})])
def test_raising_the_cutoff_gives_up(failure, nodes):
    with pytest.raises(RepairRefused, match="servers may disagree"):
        drive(raise_cutoff(Layout("/z"), 5, "id"), failure, nodes)
