"""Tests that each invariant violation is detected, using histories with exactly one violation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import pytest

from tests.tools.histories import COUNTER, LOCK, Story, wire
from zkfence.verify import Invariant, check


def token_granted_twice(story: Story) -> None:
    story.grant(1)
    story.grant(1, holder="another")


def decreasing_token(story: Story) -> None:
    story.grant(2)
    story.grant(1)


def node_of_other_session(story: Story) -> None:
    story.nodes._create(COUNTER, 1, 1)
    story.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    story.grant(1, session="0x8", node=f"{COUNTER}/x-0000000001")


def token_differs_from_node_sequence(story: Story) -> None:
    story.nodes._create(COUNTER, 1, 1)
    story.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    story.grant(2, session="0x7", node=f"{COUNTER}/x-0000000001")


def grant_before_predecessor_left(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5)
    story.in_line(2, created=3, deleted=4)


def grant_before_predecessor_was_granted(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5, during=(1, 20))
    story.in_line(2, created=3, deleted=6, during=(2, 10))
    story.in_line(3, created=4, deleted=7, during=(11, 30))


def reader_concurrent_with_writer(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5)
    story.in_line(2, created=3, deleted=4, prefix="r", mode="read")


def check_passes_after_deadline(story: Story) -> None:
    story.grant(1)
    story.happens("p1", "check", lock=LOCK, token=wire(1), during=(100, 101), ending={"deadline": 99})


def check_passes_after_next_grant(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.nodes._close(1, 3, expired=True)
    story.in_line(2, created=4, deleted=5)
    story.happens("p1", "check", lock=LOCK, token=wire(1))


def token_never_granted(story: Story) -> None:
    story.grant(1)
    story.request("claim", 2)


def token_of_other_holder(story: Story) -> None:
    story.grant(1)
    story.request("claim", 1, holder="another")


def token_used_before_grant(story: Story) -> None:
    story.request("claim", 1)
    story.grant(1)


def stale_write_after_claim(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, op=1)
    story.request("write", 1, op=2, value="v1")


def stale_claim_after_observed_write(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.read(1, "-")
    story.request("write", 3, "info", value="v3", op=2)
    story.read(4, "v3")
    story.request("claim", 2, op=1)


def stale_read(story: Story) -> None:
    story.request("write", 2, op=1, value="v2")
    story.read(1, "v2")


def stale_read_returns_newer_write(story: Story) -> None:
    story.request("write", 2, op=1, value="v2", during=(1, 20))
    story.read(1, "v2", during=(2, 10))


def out_of_order_op(story: Story) -> None:
    story.request("write", 1, op=3, value="v3")
    story.request("write", 1, op=2, value="v2")


def reused_op(story: Story) -> None:
    story.request("write", 1, op=2, value="v")
    story.request("write", 1, op=2, value="another")


def newest_token_rejected(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, "fail", op=1, ending={"error": "StaleToken"})


def reader_rejected_without_newer_write(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.request("read", 1, "fail", mode="read", ending={"error": "StaleToken", "mark": wire(2)})


def rejection_caused_by_rejected_claim(story: Story) -> None:
    story.request("claim", 2, "fail", op=1, ending={"error": "Unfenced"})
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken"})


def unfounded_out_of_order_error(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("write", 1, "fail", op=2, value="v", ending={"error": "OutOfOrder"})


def unfounded_wrong_lock_error(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, "fail", op=1, ending={"error": "WrongLock"})


def decreasing_mark(story: Story) -> None:
    story.mark(2)
    story.mark(1)


def lost_mark(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.mark(None)


def rejection_reports_outdated_mark(story: Story) -> None:
    story.request("claim", 3, op=1)
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken", "mark": wire(2)})


def corrupt_mark(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("write", 1, "fail", op=2, value="v", ending={"error": "MarkCorrupt"})


def rejected_write_is_visible(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.read(2, "-")
    story.request("write", 1, "fail", op=1, value="v1", ending={"error": "StaleToken"})
    story.read(2, "v1")


def lost_write(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, op=2, value="v2")
    story.read(1, "v1")


def lost_first_write(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "-")


def non_monotonic_reads(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, "info", op=2, value="v2")
    story.read(1, "v2")
    story.read(1, "v1")


def read_of_unwritten_data(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "v9")


def read_of_future_write(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "v2")
    story.request("write", 1, op=2, value="v2")


def lost_append(story: Story) -> None:
    story.append(1, 1, "-", "a")
    story.append(2, 1, "-", "b")


def duplicate_append(story: Story) -> None:
    story.append(2, 1, story.append(1, 1, "-", "a"), "a")


def appends_out_of_token_order(story: Story) -> None:
    newer = story.append(2, 1, "-", "b", "info")
    story.read(2, story.append(1, 1, newer, "a"))


def read_is_not_prefix_of_final_data(story: Story) -> None:
    story.read(1, "-")
    story.read(1, story.append(1, 1, "-", "a", "info"))
    story.append(2, 1, "-", "b")


BROKEN: Final = {
    Invariant.TOKEN_UNIQUE: [token_granted_twice],
    Invariant.TOKEN_RISING: [decreasing_token],
    Invariant.TOKEN_OWNED: [node_of_other_session, token_differs_from_node_sequence],
    Invariant.ALONE: [
        grant_before_predecessor_left,
        grant_before_predecessor_was_granted,
        reader_concurrent_with_writer,
    ],
    Invariant.DEADLINE: [check_passes_after_deadline, check_passes_after_next_grant],
    Invariant.MINTED: [token_never_granted, token_of_other_holder, token_used_before_grant],
    Invariant.FENCED: [
        stale_write_after_claim,
        stale_claim_after_observed_write,
        stale_read,
        stale_read_returns_newer_write,
    ],
    Invariant.ORDERED: [out_of_order_op, reused_op],
    Invariant.REFUSED_WITH_REASON: [
        newest_token_rejected,
        reader_rejected_without_newer_write,
        rejection_caused_by_rejected_claim,
        unfounded_out_of_order_error,
        unfounded_wrong_lock_error,
    ],
    Invariant.MARK_KEPT: [
        decreasing_mark,
        lost_mark,
        rejection_reports_outdated_mark,
        corrupt_mark,
    ],
    Invariant.REFUSED_INVISIBLE: [rejected_write_is_visible],
    Invariant.WRITE_KEPT: [lost_write, lost_first_write, non_monotonic_reads],
    Invariant.NOTHING_INVENTED: [read_of_unwritten_data, read_of_future_write],
    Invariant.APPENDS_KEPT: [lost_append],
    Invariant.APPENDED_ONCE: [duplicate_append],
    Invariant.APPENDS_IN_ORDER: [appends_out_of_token_order],
    Invariant.READS_ARE_PREFIXES: [read_is_not_prefix_of_final_data],
}


def test_every_invariant_has_violating_history() -> None:
    assert set(BROKEN) == set(Invariant)


@pytest.mark.parametrize(
    ("invariant", "build"),
    [pytest.param(invariant, build, id=build.__name__) for invariant, builders in BROKEN.items() for build in builders],
)
def test_violation_is_detected_and_classified(invariant: Invariant, build: Callable[[Story], None]) -> None:
    story = Story()
    build(story)
    found = check(story.history, story.nodes).violations
    assert [violation.invariant for violation in found] == [invariant]
    [violation] = found
    assert violation.subject in ("r", LOCK)
    assert 1 <= len(violation.evidence) <= 3
