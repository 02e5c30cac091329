"""Tests that suspicious but valid histories are not reported as violations."""

from collections.abc import Callable

import pytest

from tests.tools.histories import COUNTER, LOCK, HistoryBuilder, wire
from zkfence.verify import check


def late_grant_after_node_deletion(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(2, created=3, deleted=5, during=(2, 10))
    builder.grant_with_node(1, created=2, deleted=4, during=(1, 20))


def grants_beyond_end_of_log(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=None)
    builder.grant_with_node(2, created=3, deleted=None)


def check_after_expiry_before_next_grant(builder: HistoryBuilder) -> None:
    builder.nodes._create(COUNTER, 9, 1)
    builder.grant_with_node(1, created=2, deleted=None)
    builder.nodes._close(1, 3, expired=True)
    builder.add("p1", "check", lock=LOCK, token=wire(1))
    builder.grant_with_node(2, created=4, deleted=5)


def write_concurrent_with_newer_claim(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, op=1, during=(1, 10))
    builder.request("write", 1, op=2, value="v1", during=(10, 11))


def rejection_caused_by_unacknowledged_claim(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, "info", op=1)
    builder.request("claim", 1, "fail", op=1, completion={"error": "StaleToken", "mark": wire(2)})


def write_applied_after_timeout(builder: HistoryBuilder) -> None:
    builder.request("write", 1, "info", op=1, value="v1")
    builder.read(1, "-")
    builder.read(1, "v1")


def duplicate_write_acknowledged(builder: HistoryBuilder) -> None:
    builder.request("write", 1, "info", op=1, value="v1")
    builder.request("write", 1, op=1, value="v1")
    builder.request("write", 1, op=1, value="v1")


def unnumbered_write(builder: HistoryBuilder) -> None:
    builder.request("write", 1, op=3, value="v3")
    builder.request("write", 1, value="v4")
    builder.read(1, "v4")


def adopted_data_possibly_rewritten(builder: HistoryBuilder) -> None:
    builder.request("adopt", 4, op=1)
    builder.request("write", 5, "info", op=1, value="v0")
    builder.read(6, "v0")
    builder.mark(4)


def older_reader_after_newer_claim(builder: HistoryBuilder) -> None:
    builder.request("claim", 2, op=1)
    builder.request("claim", 1, mode="read")
    builder.read(1, "-")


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
def test_valid_history_has_no_violations(build: Callable[[HistoryBuilder], None]) -> None:
    builder = HistoryBuilder()
    build(builder)
    assert check(builder.history, builder.nodes).violations == []


def test_late_grants_are_counted_only_without_zookeeper_log() -> None:
    builder = HistoryBuilder()
    late_grant_after_node_deletion(builder)
    assert check(builder.history).late == 1
    assert check(builder.history, builder.nodes).late == 0
