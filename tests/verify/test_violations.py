"""Tests that each invariant violation is detected, using histories with exactly one violation."""

from collections.abc import Callable
from typing import Final

import pytest

from tests.tools.histories import COUNTER, LOCK, HistoryBuilder, wire
from zkfence.verify import Invariant, check


def token_granted_twice(builder: HistoryBuilder) -> None:
    builder.grant(1)
    builder.grant(1, holder="another")


def decreasing_token(builder: HistoryBuilder) -> None:
    builder.grant(2)
    builder.grant(1)


def node_of_other_session(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 1, 1)
    builder.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    builder.grant(1, session="0x8", node=f"{COUNTER}/x-0000000001")


def token_differs_from_node_sequence(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 1, 1)
    builder.nodes._create(f"{COUNTER}/x-0000000001", 7, 2)
    builder.grant(2, session="0x7", node=f"{COUNTER}/x-0000000001")


def grant_before_predecessor_left(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=5)
    builder.grant_with_node(2, created=3, deleted=4)


def grant_before_predecessor_was_granted(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=5, during=(1, 20))
    builder.grant_with_node(2, created=3, deleted=6, during=(2, 10))
    builder.grant_with_node(3, created=4, deleted=7, during=(11, 30))


def reader_concurrent_with_writer(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=5)
    builder.grant_with_node(2, created=3, deleted=4, prefix="r", mode="read")


def check_passes_after_deadline(builder: HistoryBuilder) -> None:
    builder.grant(1)
    builder.add("p1", "check", lock=LOCK, token=wire(1), during=(100, 101), completion={"deadline": 99})


def check_passes_after_next_grant(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=None)
    builder.nodes._close(1, 3, expired=True)
    builder.grant_with_node(2, created=4, deleted=5)
    builder.add("p1", "check", lock=LOCK, token=wire(1))


def token_never_granted(builder: HistoryBuilder) -> None:
    builder.grant(1)
    builder.request("claim", 2)


def token_of_other_holder(builder: HistoryBuilder) -> None:
    builder.grant(1)
    builder.request("claim", 1, holder="another")


def token_used_before_grant(builder: HistoryBuilder) -> None:
    builder.request("claim", 1)
    builder.grant(1)


def stale_write_after_claim(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.request("claim", 2, op=1)
    builder.request("write", 1, op=2, value="v1")


def stale_claim_after_observed_write(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.read(1, "-")
    builder.request("write", 3, "info", value="v3", op=2)
    builder.read(4, "v3")
    builder.request("claim", 2, op=1)


def stale_read(builder: HistoryBuilder) -> None:
    builder.request("write", 2, op=1, value="v2")
    builder.read(1, "v2")


def stale_read_returns_newer_write(builder: HistoryBuilder) -> None:
    builder.request("write", 2, op=1, value="v2", during=(1, 20))
    builder.read(1, "v2", during=(2, 10))


def out_of_order_op(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=3, value="v3")
    builder.request("write", 1, op=2, value="v2")


def reused_op(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=2, value="v")
    builder.request("write", 1, op=2, value="another")


def newest_token_rejected(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.request("claim", 2, "fail", op=1, completion={"error": "StaleToken"})


def reader_rejected_without_newer_write(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, op=1)
    builder.request("read", 1, "fail", mode="read", completion={"error": "StaleToken", "mark": wire(2)})


def rejection_caused_by_rejected_claim(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, "fail", op=1, completion={"error": "Unfenced"})
    builder.request("claim", 1, "fail", op=1, completion={"error": "StaleToken"})


def unfounded_out_of_order_error(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.request("write", 1, "fail", op=2, value="v", completion={"error": "OutOfOrder"})


def unfounded_wrong_lock_error(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.request("claim", 2, "fail", op=1, completion={"error": "WrongLock"})


def decreasing_mark(builder: HistoryBuilder) -> None:
    builder.mark(2)
    builder.mark(1)


def lost_mark(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.mark(None)


def rejection_reports_outdated_mark(builder: HistoryBuilder) -> None:
    builder.request("claim", 3, op=1)
    builder.request("claim", 1, "fail", op=1, completion={"error": "StaleToken", "mark": wire(2)})


def corrupt_mark(builder: HistoryBuilder) -> None:
    builder.request("claim", 1, op=1)
    builder.request("write", 1, "fail", op=2, value="v", completion={"error": "MarkCorrupt"})


def rejected_write_is_visible(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, op=1)
    builder.read(2, "-")
    builder.request("write", 1, "fail", op=1, value="v1", completion={"error": "StaleToken"})
    builder.read(2, "v1")


def lost_write(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=1, value="v1")
    builder.request("write", 1, op=2, value="v2")
    builder.read(1, "v1")


def lost_first_write(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=1, value="v1")
    builder.read(1, "-")


def non_monotonic_reads(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=1, value="v1")
    builder.request("write", 1, "info", op=2, value="v2")
    builder.read(1, "v2")
    builder.read(1, "v1")


def read_of_unwritten_data(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=1, value="v1")
    builder.read(1, "v9")


def read_of_future_write(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=1, value="v1")
    builder.read(1, "v2")
    builder.request("write", 1, op=2, value="v2")


def lost_append(builder: HistoryBuilder) -> None:
    builder.append(1, 1, "-", "a")
    builder.append(2, 1, "-", "b")


def duplicate_append(builder: HistoryBuilder) -> None:
    builder.append(2, 1, builder.append(1, 1, "-", "a"), "a")


def appends_out_of_token_order(builder: HistoryBuilder) -> None:
    newer = builder.append(2, 1, "-", "b", "info")
    builder.read(2, builder.append(1, 1, newer, "a"))


def read_is_not_prefix_of_final_data(builder: HistoryBuilder) -> None:
    builder.read(1, "-")
    builder.read(1, builder.append(1, 1, "-", "a", "info"))
    builder.append(2, 1, "-", "b")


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
def test_violation_is_detected_and_classified(invariant: Invariant, build: Callable[[HistoryBuilder], None]) -> None:
    builder = HistoryBuilder()
    build(builder)
    found = check(builder.history, builder.nodes).violations
    assert [violation.invariant for violation in found] == [invariant]
    [violation] = found
    assert violation.subject in ("r", LOCK)
    assert 1 <= len(violation.evidence) <= 3
