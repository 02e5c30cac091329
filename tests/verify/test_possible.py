"""Tests that suspicious but valid histories are not reported as violations."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.tools.histories import COUNTER, LOCK, Story, wire
from zkfence.verify import check


def a_grant_that_returns_late_because_its_node_was_gone(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(2, created=3, deleted=5, during=(2, 10))
    story.in_line(1, created=2, deleted=4, during=(1, 20))


def grants_after_the_end_of_a_log_that_was_read_too_early(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.in_line(2, created=3, deleted=None)


def trust_in_a_session_that_has_expired_before_anybody_else_was_granted(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.nodes._close(1, 3, expired=True)
    story.happens("p1", "check", lock=LOCK, token=wire(1))
    story.in_line(2, created=4, deleted=5)


def a_write_in_the_microsecond_in_which_a_newer_claim_returns(story: Story) -> None:
    story.request("claim", 2, op=1, during=(1, 10))
    story.request("write", 1, op=2, value="v1", during=(10, 11))


def a_refusal_because_of_a_claim_that_nobody_heard_of_again(story: Story) -> None:
    story.request("claim", 2, "info", op=1)
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken", "mark": wire(2)})


def a_write_that_arrives_long_after_it_was_given_up(story: Story) -> None:
    story.request("write", 1, "info", op=1, value="v1")
    story.read(1, "-")
    story.read(1, "v1")


def a_copy_that_is_acknowledged_again(story: Story) -> None:
    story.request("write", 1, "info", op=1, value="v1")
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, op=1, value="v1")


def changes_that_are_not_counted(story: Story) -> None:
    story.request("write", 1, op=3, value="v3")
    story.request("write", 1, value="v4")
    story.read(1, "v4")


def data_from_before_that_somebody_may_have_written_again(story: Story) -> None:
    story.request("adopt", 4, op=1)
    story.request("write", 5, "info", op=1, value="v0")
    story.read(6, "v0")
    story.mark(4)


def a_reader_beside_a_newer_holder_who_has_only_claimed(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.request("claim", 1, mode="read")
    story.read(1, "-")


@pytest.mark.parametrize(
    "tell",
    [
        a_grant_that_returns_late_because_its_node_was_gone,
        grants_after_the_end_of_a_log_that_was_read_too_early,
        trust_in_a_session_that_has_expired_before_anybody_else_was_granted,
        a_write_in_the_microsecond_in_which_a_newer_claim_returns,
        a_refusal_because_of_a_claim_that_nobody_heard_of_again,
        a_write_that_arrives_long_after_it_was_given_up,
        a_copy_that_is_acknowledged_again,
        changes_that_are_not_counted,
        data_from_before_that_somebody_may_have_written_again,
        a_reader_beside_a_newer_holder_who_has_only_claimed,
    ],
    ids=lambda tell: tell.__name__,
)
def test_valid_history_has_no_violations(tell: Callable[[Story], None]) -> None:
    story = Story()
    tell(story)
    assert check(story.history, story.nodes).violations == []


def test_late_grants_are_counted_only_without_zookeeper_log() -> None:
    story = Story()
    a_grant_that_returns_late_because_its_node_was_gone(story)
    assert check(story.history).late == 1
    assert check(story.history, story.nodes).late == 0
