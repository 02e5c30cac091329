"""Tests that suspicious but valid histories are not reported as violations."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.tools.histories import COUNTER, LOCK, Story, wire
from zkfence.verify import check


def late_grant_after_node_deletion(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(2, created=3, deleted=5, during=(2, 10))
    story.in_line(1, created=2, deleted=4, during=(1, 20))


def grants_beyond_end_of_log(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.in_line(2, created=3, deleted=None)


def check_after_expiry_before_next_grant(story: Story) -> None:
    story.nodes._create(COUNTER, 9, 1)
    story.in_line(1, created=2, deleted=None)
    story.nodes._close(1, 3, expired=True)
    story.happens("p1", "check", lock=LOCK, token=wire(1))
    story.in_line(2, created=4, deleted=5)


def write_concurrent_with_newer_claim(story: Story) -> None:
    story.request("claim", 2, op=1, during=(1, 10))
    story.request("write", 1, op=2, value="v1", during=(10, 11))


def rejection_caused_by_unacknowledged_claim(story: Story) -> None:
    story.request("claim", 2, "info", op=1)
    story.request("claim", 1, "fail", op=1, ending={"error": "StaleToken", "mark": wire(2)})


def write_applied_after_timeout(story: Story) -> None:
    story.request("write", 1, "info", op=1, value="v1")
    story.read(1, "-")
    story.read(1, "v1")


def duplicate_write_acknowledged(story: Story) -> None:
    story.request("write", 1, "info", op=1, value="v1")
    story.request("write", 1, op=1, value="v1")
    story.request("write", 1, op=1, value="v1")


def unnumbered_write(story: Story) -> None:
    story.request("write", 1, op=3, value="v3")
    story.request("write", 1, value="v4")
    story.read(1, "v4")


def adopted_data_possibly_rewritten(story: Story) -> None:
    story.request("adopt", 4, op=1)
    story.request("write", 5, "info", op=1, value="v0")
    story.read(6, "v0")
    story.mark(4)


def older_reader_after_newer_claim(story: Story) -> None:
    story.request("claim", 2, op=1)
    story.request("claim", 1, mode="read")
    story.read(1, "-")


@pytest.mark.parametrize(
    "build",
    [
        late_grant_after_node_deletion,
        grants_beyond_end_of_log,
        check_after_expiry_before_next_grant,
        write_concurrent_with_newer_claim,
        rejection_caused_by_unacknowledged_claim,
        write_applied_after_timeout,
        duplicate_write_acknowledged,
        unnumbered_write,
        adopted_data_possibly_rewritten,
        older_reader_after_newer_claim,
    ],
    ids=lambda build: build.__name__,
)
def test_valid_history_has_no_violations(build: Callable[[Story], None]) -> None:
    story = Story()
    build(story)
    assert check(story.history, story.nodes).violations == []


def test_late_grants_are_counted_only_without_zookeeper_log() -> None:
    story = Story()
    late_grant_after_node_deletion(story)
    assert check(story.history).late == 1
    assert check(story.history, story.nodes).late == 0
