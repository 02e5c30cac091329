"""Tests that each invariant violation is detected, using histories with exactly one violation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import pytest

from tests.tools.histories import COUNTER, LOCK, Story, wire
from zkfence.verify import Invariant, check


def one_token_for_two(story: Story) -> None:
    story.grant(1)
    story.grant(1, holder="another")


def a_lower_token_later(story: Story) -> None:
    story.grant(2)
    story.grant(1)


def the_node_of_another_session(story: Story) -> None:
    story.nodes._create(COUNTER, 1, 1)
    story.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    story.grant(1, session="0x8", node=f"{COUNTER}/x-0000000001")


def another_number_than_that_of_the_node(story: Story) -> None:
    story.nodes._create(COUNTER, 1, 1)
    story.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    story.grant(2, session="0x7", node=f"{COUNTER}/x-0000000001")


def a_grant_before_the_one_ahead_had_left(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5)
    story.in_line(2, created=3, deleted=4)


def a_grant_whose_predecessor_was_seen_later(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5, during=(1, 20))
    story.in_line(2, created=3, deleted=6, during=(2, 10))
    story.in_line(3, created=4, deleted=7, during=(11, 30))


def a_reader_beside_a_writer(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=5)
    story.in_line(2, created=3, deleted=4, prefix="r", mode="read")


def trust_after_the_deadline(story: Story) -> None:
    story.grant(1)
    story.happens("p1", "check", lock=LOCK, token=wire(1), during=(100, 101), ending={"deadline": 99})


def trust_after_the_session_had_expired(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.nodes._close(1, 3, expired=True)
    story.in_line(2, created=4, deleted=5)
    story.happens("p1", "check", lock=LOCK, token=wire(1))


def a_token_that_nobody_was_granted(story: Story) -> None:
    story.grant(1)
    story.request("claim", 2)


def a_token_of_somebody_else(story: Story) -> None:
    story.grant(1)
    story.request("claim", 1, holder="another")


def a_token_before_it_was_granted(story: Story) -> None:
    story.request("claim", 1)
    story.grant(1)


def a_stale_write_after_a_claim(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, op=1)
    story.request("write", 1, op=2, value="v1")


def a_stale_claim_after_a_write_that_was_only_seen(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.read(1, "-")
    story.request("write", 3, "info", value="v3", op=2)
    story.read(4, "v3")
    story.request("claim", 2, op=1)


def a_stale_read(story: Story) -> None:
    story.request("write", 2, op=1, value="v2")
    story.read(1, "v2")


def a_read_that_shows_what_had_to_refuse_it(story: Story) -> None:
    story.request("write", 2, op=1, value="v2", during=(1, 20))
    story.read(1, "v2", during=(2, 10))


def an_overtaken_request(story: Story) -> None:
    story.request("write", 1, op=3, value="v3")
    story.request("write", 1, op=2, value="v2")


def a_number_that_was_used_twice(story: Story) -> None:
    story.request("write", 1, op=2, value="v")
    story.request("write", 1, op=2, value="another")


def a_refusal_of_the_newest(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, "fail", op=1, ending={"error": "StaleToken"})


def a_refusal_of_a_reader_whom_no_write_excludes(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.request("read", 1, "fail", mode="read", ending={"error": "StaleToken", "mark": wire(2)})


def a_refusal_because_of_what_was_refused(story: Story) -> None:
    story.request("claim", 2, "fail", op=1, ending={"error": "Unfenced"})
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken"})


def a_refusal_for_an_order_that_was_kept(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("write", 1, "fail", op=2, value="v", ending={"error": "OutOfOrder"})


def a_refusal_for_another_lock_that_nobody_used(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("claim", 2, "fail", op=1, ending={"error": "WrongLock"})


def a_mark_that_fell(story: Story) -> None:
    story.mark(2)
    story.mark(1)


def a_mark_that_went_with_a_restart(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.mark(None)


def a_refusal_that_names_too_low_a_mark(story: Story) -> None:
    story.request("claim", 3, op=1)
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken", "mark": wire(2)})


def a_damaged_mark(story: Story) -> None:
    story.request("claim", 1, op=1)
    story.request("write", 1, "fail", op=2, value="v", ending={"error": "MarkCorrupt"})


def a_refused_write_that_is_there(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.read(2, "-")
    story.request("write", 1, "fail", op=1, value="v1", ending={"error": "StaleToken"})
    story.read(2, "v1")


def a_write_that_is_gone(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, op=2, value="v2")
    story.read(1, "v1")


def a_first_write_that_is_gone(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "-")


def a_read_after_which_the_data_went_back(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, "info", op=2, value="v2")
    story.read(1, "v2")
    story.read(1, "v1")


def data_from_nowhere(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "v9")


def data_before_it_was_sent(story: Story) -> None:
    story.request("write", 1, op=1, value="v1")
    story.read(1, "v2")
    story.request("write", 1, op=2, value="v2")


def an_append_that_is_gone(story: Story) -> None:
    story.append(1, 1, "-", "a")
    story.append(2, 1, "-", "b")


def a_line_that_is_there_twice(story: Story) -> None:
    story.append(2, 1, story.append(1, 1, "-", "a"), "a")


def an_older_token_behind_a_newer_one(story: Story) -> None:
    newer = story.append(2, 1, "-", "b", "info")
    story.read(2, story.append(1, 1, newer, "a"))


def a_read_of_what_was_none_of_the_past(story: Story) -> None:
    story.read(1, "-")
    story.read(1, story.append(1, 1, "-", "a", "info"))
    story.append(2, 1, "-", "b")


BROKEN: Final = {
    Invariant.TOKEN_UNIQUE: [one_token_for_two],
    Invariant.TOKEN_RISING: [a_lower_token_later],
    Invariant.TOKEN_OWNED: [the_node_of_another_session, another_number_than_that_of_the_node],
    Invariant.ALONE: [
        a_grant_before_the_one_ahead_had_left,
        a_grant_whose_predecessor_was_seen_later,
        a_reader_beside_a_writer,
    ],
    Invariant.DEADLINE: [trust_after_the_deadline, trust_after_the_session_had_expired],
    Invariant.MINTED: [a_token_that_nobody_was_granted, a_token_of_somebody_else, a_token_before_it_was_granted],
    Invariant.FENCED: [
        a_stale_write_after_a_claim,
        a_stale_claim_after_a_write_that_was_only_seen,
        a_stale_read,
        a_read_that_shows_what_had_to_refuse_it,
    ],
    Invariant.ORDERED: [an_overtaken_request, a_number_that_was_used_twice],
    Invariant.REFUSED_WITH_REASON: [
        a_refusal_of_the_newest,
        a_refusal_of_a_reader_whom_no_write_excludes,
        a_refusal_because_of_what_was_refused,
        a_refusal_for_an_order_that_was_kept,
        a_refusal_for_another_lock_that_nobody_used,
    ],
    Invariant.MARK_KEPT: [
        a_mark_that_fell,
        a_mark_that_went_with_a_restart,
        a_refusal_that_names_too_low_a_mark,
        a_damaged_mark,
    ],
    Invariant.REFUSED_INVISIBLE: [a_refused_write_that_is_there],
    Invariant.WRITE_KEPT: [a_write_that_is_gone, a_first_write_that_is_gone, a_read_after_which_the_data_went_back],
    Invariant.NOTHING_INVENTED: [data_from_nowhere, data_before_it_was_sent],
    Invariant.APPENDS_KEPT: [an_append_that_is_gone],
    Invariant.APPENDED_ONCE: [a_line_that_is_there_twice],
    Invariant.APPENDS_IN_ORDER: [an_older_token_behind_a_newer_one],
    Invariant.READS_ARE_PREFIXES: [a_read_of_what_was_none_of_the_past],
}


def test_every_invariant_has_violating_history() -> None:
    assert set(BROKEN) == set(Invariant)


@pytest.mark.parametrize(
    ("invariant", "tell"),
    [pytest.param(invariant, tell, id=tell.__name__) for invariant, stories in BROKEN.items() for tell in stories],
)
def test_violation_is_detected_and_classified(invariant: Invariant, tell: Callable[[Story], None]) -> None:
    story = Story()
    tell(story)
    found = check(story.history, story.nodes).violations
    assert [violation.invariant for violation in found] == [invariant]
    [violation] = found
    assert violation.subject in ("r", LOCK)
    assert 1 <= len(violation.evidence) <= 3
