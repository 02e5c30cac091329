"""Tests that `leave` can find an attempt's node after an interrupt at any line that records the node."""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from types import FrameType
from typing import Any

from zkfence._core._attempt import Attempt, AttemptState
from zkfence._core._downgrade import downgrade
from zkfence._core._layout import Layout
from zkfence._core._operations import Created, Node

from .test_release import COUNTER, SessionView, Stat, attempt, path, replies

NEW = 99  # czxid of the new node


def is_interrupted(act: Callable[[], object], at: int) -> bool:
    """Call ``act``, raising KeyboardInterrupt at the ``at``-th line executed in the core. Return whether it was
    raised.
    """
    lines = count()

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        if "_core" not in frame.f_code.co_filename:
            return None
        if event == "line" and next(lines) == at:
            raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        act()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(before)
    return False


def each_interrupted(begin: Callable[[], tuple[Attempt, Callable[[], object]]]) -> Iterator[Attempt]:
    for line in count():
        one, act = begin()
        if not is_interrupted(act, line):
            assert line
            return
        yield one


def is_found(one: Attempt, node: str) -> bool:
    """Return whether `leave_all` can find the node, either by its recorded path or by searching for its GUID."""
    if one.path == node:
        return (one.state, one.czxid, one.session_id) == (AttemptState.QUEUED, NEW, SessionView.session_id)
    return one.state is AttemptState.CREATING or one.lost_creates


def test_new_node_is_found_after_interrupt() -> None:
    def begin() -> tuple[Attempt, Callable[[], object]]:
        one = Attempt(Layout("/zkfence"), "a", "guid", b"{}")
        one.creating(1)
        return one, lambda: one.queued(Created(path(1), Stat(NEW)), SessionView.session_id)

    assert all(is_found(one, path(1)) for one in each_interrupted(begin))


def test_downgraded_node_is_found_after_interrupt() -> None:
    reader = f"{COUNTER}/r-0000000001"

    def begin() -> tuple[Attempt, Callable[[], object]]:
        one = attempt(1)
        steps = downgrade(one, SessionView())
        next(steps)
        steps.send(replies(Node(b'{"guid":"guid-1"}', Stat(one.czxid))))
        steps.send(replies(None))

        def end() -> None:
            with suppress(StopIteration):
                steps.send(replies(Node(b'{"guid":"guid-1"}', Stat(NEW)), Stat(0)))

        return one, end

    assert all(is_found(one, reader) for one in each_interrupted(begin))
